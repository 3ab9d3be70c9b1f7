"""Interprets what an application's `login=`, `caller=` or `authenticate=` function returns."""

import inspect


async def is_unauthenticated(user: object) -> bool:
    """True for None, an empty name, and a user object whose `is_authenticated` is false.

    Starlette, Django and others represent an anonymous client by such an object, which is truthy. Its
    `is_authenticated` may be an attribute, or a sync or async method.
    """
    if user is None or (isinstance(user, str) and not user):
        return True
    try:
        is_authenticated = getattr(user, "is_authenticated", True)
    except NotImplementedError:  # a subclass of Starlette's `BaseUser` need not define it
        return False
    if callable(is_authenticated):
        is_authenticated = is_authenticated()
    if inspect.isawaitable(is_authenticated):
        is_authenticated = await is_authenticated
    return not is_authenticated
