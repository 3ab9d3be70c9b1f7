"""Interprets what an application's `login=`, `caller=` or `authenticate=` function returns."""

from __future__ import annotations

import inspect


async def is_unauthenticated(user: object) -> bool:
    """True for a user object whose `is_authenticated` is false. That may be an attribute, or a sync or async method.

    Starlette, Django and others represent an anonymous client by such an object, which is truthy, instead of by None.
    """
    try:
        is_authenticated = getattr(user, "is_authenticated", True)
    except NotImplementedError:  # a subclass of Starlette's `BaseUser` need not define it
        return False
    if callable(is_authenticated):
        is_authenticated = is_authenticated()
    if inspect.isawaitable(is_authenticated):
        is_authenticated = await is_authenticated
    return not is_authenticated
