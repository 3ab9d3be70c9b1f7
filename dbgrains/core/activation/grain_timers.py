"""`self.timers` in a grain: timers that call its methods.

A tick is a call message without a sender, so it takes the path of any call, and the method's decorators apply.
"""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import cast

from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.timers import OwnTimer, timer_of
from dbgrains.config import described_type
from dbgrains.config.durations import check_seconds, in_seconds
from dbgrains.core.activation.hosted_grain import contract_in
from dbgrains.core.activation.turns.task_marker import Unmarked
from dbgrains.core.grains.reference import attribute_of
from dbgrains.errors import ConfigError
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.core.grains.method import CallMessage


class GrainTimers:
    """The timers of one activation: `self.timers`. They are in memory, so a rollback does not undo their changes.

    To send a message to `on_receive` instead of calling a method, use the `Timers` in `self.context.timers`.
    """

    __slots__ = ("_cell", "_grain")

    def __init__(self, grain: GrainBase) -> None:
        self._grain = grain
        self._cell = cast("GrainCell", grain.context)

    def set(
        self,
        name: str,
        method: Callable[[], Awaitable[object]],
        *,
        after: float | timedelta | None = None,
        every: float | timedelta | None = None,
    ) -> None:
        """Call a public method of this grain: once `after` a delay, or `every` interval until the grain is deactivated.

        With both, `after` is the delay of the first tick. A timer with the same name is replaced.

        The method's decorators apply, and its exceptions are logged. A recurring timer skips a tick while its last one
        is queued or running. Raises ConfigError if the timer could never run.
        """
        timers = self._cell.timers
        what = f"timer {name!r:.80} of {self._cell.cluster_identity}"
        if not isinstance(name, str):
            raise ConfigError(f"{what}: expected a name as the first argument")
        call = self._call_of(method, what)
        delay_s = interval_s = None if every is None else check_seconds(f"{what}: every", every)
        if after is not None:
            delay_s = 0.0 if in_seconds(after) == 0 else check_seconds(f"{what}: after", after)
        if delay_s is None:
            raise ConfigError(f"{what}: it would never be due; pass after=, every= or both")
        timers._check_open()
        self.cancel(name)
        with Unmarked():
            timers._record_start(_MethodTimer(self._cell, name, call, delay_s, interval_s))

    def cancel(self, name: str) -> bool:
        """Cancel a timer, and drop its queued tick. A running tick finishes. Returns False if no tick was to come."""
        timer = self._cell.timers._by_name.get(name)
        if timer is not None:
            timer.cancel()
        box = self._cell.box
        dropped = [] if box is None else box.drop(lambda item: timer_of(item[2]) == name)
        return timer is not None or bool(dropped)

    def _call_of(self, method: object, what: str) -> CallMessage:
        contract = contract_in(self._cell)
        attribute = attribute_of(type(self._grain), method, contract)
        found = contract.methods.get(attribute)
        if found is None or getattr(self._grain, attribute) != method:
            raise ConfigError(
                f"{what}: got {described_type(method)}; expected a public method of this grain, such as `self.refresh` "
                "without parentheses. @internal hides it from web clients"
            )
        if found.is_stream or found.arguments.required_count:
            raise ConfigError(f"{what}: expected a method that needs no arguments and is no stream; got {attribute}")
        return found.call(())


class _MethodTimer(OwnTimer):
    __slots__ = ("_by_name",)
    _cell: GrainCell

    def __init__(self, cell: GrainCell, name: str, call: CallMessage, delay_s: float, interval_s: float | None) -> None:
        super().__init__(cell, name, call, delay_s, interval_s, requests=False)
        self._by_name = cell.timers._by_name
        self._by_name[name] = self

    def cancel(self) -> None:
        super().cancel()
        if self._by_name.get(self._name) is self:
            del self._by_name[self._name]

    def _send(self) -> None:
        """A tick must not reach the next activation, or the wait queue of a full mailbox, where `cancel` misses it."""
        cell = self._cell
        if cell._is_reachable and not (cell.is_full or cell.is_fenced()):
            if not self.is_active:
                self.cancel()  # frees the name of a one-shot timer
            cell.post_user(self._message, None, FencedHeaders.of(cell, self._headers))  # `send` would strip the name
        else:
            self._postpone()
