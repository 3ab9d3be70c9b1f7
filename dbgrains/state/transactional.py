"""`transactional=True`: applies `@transaction` to the methods of a grain class when the class is defined.

The transactions of such a class also track map entries and list items (`commit/tracked_objects`).
"""

import inspect
import re
from collections.abc import Awaitable, Callable, Container
from functools import partial, wraps
from typing import Final, cast

from dbgrains.config import check_flag
from dbgrains.core.activation.turns.turn import method_turn
from dbgrains.core.grains.codec import PASSES_ARGUMENTS_ON
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.contract_reader import FORWARDED, defining_class
from dbgrains.core.grains.hooks import HOOKS, awaitable
from dbgrains.core.grains.method import IS_TRANSACTION
from dbgrains.errors import ConfigError
from dbgrains.state.checks import mistakes
from dbgrains.state.declaration import declarations_of
from dbgrains.state.loader import attach_loader
from dbgrains.state.receipts.exactly_once import in_block
from dbgrains.state.session import session_of
from dbgrains.state.transaction import Transaction
from dbgrains.util.introspection import original_name

type _Method = Callable[..., Awaitable[object]]

_INTERLEAVED: Final = frozenset({"readonly", "reentrant"})

_RETRIES: Final = re.compile("retry|retries|backoff|tenacity|stamina", re.IGNORECASE)


def apply_transactional(
    cls: type[GrainBase], option: bool | None, bases: tuple[type, ...], exempt: Container[str] = ()
) -> None:
    """Wrap the methods of `cls` if `option` or a base class asks for it. `bases` are dbgrains' own classes."""
    if option is not None:
        check_flag(f"{cls.__qualname__}: transactional", option)
        if cls.__dbgrains_transactional__ and not option:
            raise ConfigError(
                f"{cls.__qualname__}: transactional=False is not possible, because its base class relies on "
                "transactions. To exempt a method, mark it @readonly or @reentrant"
            )
        cls.__dbgrains_has_chosen__ = True
    elif not cls.__dbgrains_has_chosen__ and declarations_of(cast("type", cls)):
        # Neither can be the default: True rolls back a `save` before a `raise`, and False stores nothing by itself.
        raise ConfigError(
            f"{cls.__qualname__} declares state, so it must choose how that is stored. Add transactional=True, as in "
            f"`class {cls.__name__}({cls.__bases__[-1].__name__}, transactional=True)`: each method then stores its "
            "changes when it returns. If the class calls `save`, `save_later` or `transaction` itself, "
            "transactional=False keeps its behavior"
        )
    if not (option or cls.__dbgrains_transactional__):
        return
    cls.__dbgrains_transactional__ = True
    attach_loader(cls)  # a class without state still commits jobs and reminders
    forwarded: set[str] = set()
    for name in dir(cls):
        if name.startswith("_") or (name in HOOKS and name != "on_receive"):
            continue
        owner = defining_class(cls, name)
        method = vars(owner)[name]
        if owner in bases:
            continue
        if name not in exempt and _needs_transaction(method):
            _warn_of_retries(cls, name, method)
            method = _in_transaction(method if owner is cls else _forwarding(cls, name, method))
        # An unwrapped method is set too, if the wrapper of another base class would hide it.
        if method is not inspect.getattr_static(cls, name):
            setattr(cls, name, method)
            if owner is not cls:
                forwarded.add(name)
    setattr(cls, FORWARDED, frozenset(forwarded))


def _needs_transaction(method: object) -> bool:
    if not inspect.isfunction(method) or hasattr(method, IS_TRANSACTION):
        return False
    return is_async(method) and _INTERLEAVED.isdisjoint(getattr(method, "__dbgrains__", ()))


def is_async(method: Callable[..., object]) -> bool:
    """True for an `async def`, also below a decorator whose wrapper is a plain `def`."""
    return inspect.iscoroutinefunction(method) or inspect.iscoroutinefunction(inspect.unwrap(method))


def _warn_of_retries(cls: type, name: str, method: object) -> None:
    """Report a retry decorator, which the transaction cannot get below. Only its name or its module reveals it."""
    while inspect.isfunction(method) and (wrapped := getattr(method, "__wrapped__", None)) is not None:
        if _RETRIES.search(original_name(method)):
            mistakes.log_mistake(mistakes.RETRY_IN_TRANSACTION, cls, name)
            return
        method = wrapped


def _in_transaction(method: _Method) -> _Method:
    is_cancellable = "cancellable" in getattr(method, "__dbgrains__", ())
    wrapper: _Method = in_block(_unshielded(method) if is_cancellable else method, Transaction)
    return wrapper


def _forwarding(cls: type[GrainBase], name: str, inherited: _Method) -> _Method:
    """An override that only calls `super()`. The base class must not change, because other classes may use it."""

    @wraps(inherited)
    def forward(self: GrainBase, /, *args: object, **kwargs: object) -> Awaitable[object]:
        owner = defining_class(type(self), name, after=cls)
        defined: _Method = vars(owner)[name]
        if defined is inherited:
            return inherited(self, *args, **kwargs)
        # Another base's override, or a test's fake. A mock does not bind itself, and need not be async.
        bound = defined.__get__(self) if hasattr(defined, "__get__") else partial(defined, self)
        method: _Method = bound if inspect.iscoroutinefunction(bound) else awaitable(bound)
        return method(*args, **kwargs)

    setattr(forward, PASSES_ARGUMENTS_ON, forward)
    return forward


def _unshielded(method: _Method) -> _Method:
    """Let `@cancellable` interrupt the body, which its transaction would shield. The commit stays shielded."""

    @wraps(method)
    async def run(self: GrainBase, /, *args: object, **kwargs: object) -> object:
        turn, session = method_turn(self.context), session_of(self)
        block = None if session is None else session.transaction
        if turn is None or block is None or not block._has_shield:
            return await method(self, *args, **kwargs)
        turn.cancel_shields -= 1
        try:
            return await method(self, *args, **kwargs)
        finally:
            turn.cancel_shields += 1

    setattr(run, PASSES_ARGUMENTS_ON, run)
    return run
