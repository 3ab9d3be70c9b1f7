"""Gate: the permission of an activation to act, which it has while its lease is valid.

The permission is one number. A turn starts, a reply leaves and a fenced write is sent only while `clock.boottime() <
gate.valid_until`. The owner of the lease sets the number: to a later time with each renewal, to `NEVER` when the lease
is lost. An actor without a gate needs no lease, and may always act.

The clock is read for each comparison. So if a process was stopped for a minute, it finds the gate shut at the first
instruction after that, before any timer can run.

Messages wait while the gate is shut, because it usually opens soon. When that is not known, `refuse_requests` has
requests refused instead, so that their callers can go to another member.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from dbgrains.actor.process import Headers
from dbgrains.errors import FencedError

if TYPE_CHECKING:
    from dbgrains.actor.cell import Cell
    from dbgrains.errors import DbgrainsError

NEVER: Final = float("-inf")


class Parked(Protocol):
    """Cell that waits until the gate opens."""

    def gate_opened(self) -> None:
        """Schedule the work that waited. Called when the gate opens."""

    def refuse_requests(self) -> None:
        """Refuse the requests that wait. Called when the gate will not open soon."""


class Gate:
    """Gate that is open until `valid_until`, in `Clock.boottime` seconds.

    A lease may have a second, `lenient` gate, for actors that go on for a while when it is not known whether the lease
    is valid. `origin` is the strict gate of both: it tells on which lease an actor depends.
    """

    __slots__ = ("_parked", "boottime", "lenient", "opened_at", "origin", "refusal", "valid_until")

    def __init__(
        self, boottime: Callable[[], float], valid_until: float = NEVER, *, origin: Gate | None = None
    ) -> None:
        self.boottime = boottime
        self.valid_until = valid_until
        self.opened_at = NEVER
        """The last time at which `extend` opened the gate after it had been shut."""
        self.origin: Gate = self if origin is None else origin
        self.lenient: Gate | None = None
        self.refusal: Callable[[], DbgrainsError] | None = None
        """Error for requests that arrive while the gate is shut; None: requests wait."""
        self._parked: dict[int, Parked] = {}

    @property
    def is_open(self) -> bool:
        return self.boottime() < self.valid_until

    def extend(self, valid_until: float) -> None:
        """Set a new end. If that opens the gate, the cells that wait go on."""
        if self.valid_until <= (now := self.boottime()) < valid_until:
            self.opened_at = now
        self.valid_until = valid_until
        if self.refusal is not None and self.is_open:
            self.refusal = None
        if self._parked and self.is_open:
            parked, self._parked = self._parked, {}
            for cell in parked.values():
                cell.gate_opened()

    def refuse_requests(self, refusal: Callable[[], DbgrainsError]) -> None:
        """Refuse requests with this error, until the gate opens or `queue_requests` is called."""
        self.refusal = refusal
        for cell in list(self._parked.values()):
            cell.refuse_requests()

    def queue_requests(self) -> None:
        """Let requests wait again, because it will soon be known whether the gate opens."""
        self.refusal = None

    def shut(self) -> None:
        """Shut the gate until the next `extend`."""
        self.valid_until = NEVER

    def park(self, cell: Parked) -> None:
        """Call `cell.gate_opened` when the gate opens next. A second call for the same cell does nothing."""
        self._parked[id(cell)] = cell

    def forget(self, cell: Parked) -> None:
        """Stop waiting with `cell`, because it has stopped or has another gate."""
        self._parked.pop(id(cell), None)

    def __repr__(self) -> str:
        return f"Gate({'open' if self.is_open else 'shut'}, parked={len(self._parked)})"


class GatedHeaders(dict[str, str]):
    """Headers, often none, of a message that leaves the process and whose sender has a gate.

    The gate is checked when the message is sent. But the message may have to wait after that: until its grain is found,
    or for a connection. So the gate is checked again when the message leaves, with `refusal`.
    """

    __slots__ = ("cell",)
    cell: Cell

    @classmethod
    def of(cls, cell: Cell, headers: Headers | None) -> GatedHeaders:
        """Return `headers` for a message from `cell`."""
        made = cls(headers) if headers else cls()
        made.cell = cell
        return made


def with_header(headers: Headers | None, name: str, value: str) -> Headers:
    return with_headers(headers, {name: value})


def with_headers(headers: Headers | None, added: Headers) -> Headers:
    """Return `headers` with more of them. The result has the gate that `headers` has, even when they are empty."""
    return with_gate_of(headers, {**(headers or {}), **added})


def with_gate_of(old: Headers | None, new: Headers) -> Headers:
    """Return `new`, with the gate of `old` if that has one."""
    return GatedHeaders.of(old.cell, new) if type(old) is GatedHeaders else new


def refusal(headers: Headers | None) -> FencedError | None:
    """Return the error for a message that may not leave any more; None: it may leave."""
    if type(headers) is GatedHeaders:
        try:
            headers.cell.check_gate()
        except FencedError as error:
            return error
    return None
