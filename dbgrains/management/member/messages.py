"""Questions about what members and grains do, and their answers.

Each answer has a bounded size, whatever the member hosts. Fields may be added with a default: a member ignores those
that it does not know. A member of an older version refuses the questions with UnknownMessageTypeError.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

ROWS_MAX: Final = 10
"""Grains of each sort in an `ActivityReport`."""

METHODS_MAX: Final = 50
"""Methods in an `ActivityReport`: those with the most calls."""

KINDS_MAX: Final = 200
"""Kinds in an `ActivityReport`: those with the most activations."""


class ReportActivity(msgspec.Struct, frozen=True):
    """Ask a member what it does. The answer is an ActivityReport."""

    events_after: int = 0
    """Number of the last event that the asker knows."""


class KindRow(msgspec.Struct, frozen=True):
    name: str
    active: int
    changing: int
    """Activations that start or stop."""


class MethodRow(msgspec.Struct, frozen=True):
    """Calls of one method in the last seconds."""

    kind: str
    method: str
    calls_per_s: float
    errors_per_s: float
    """Without refusals. Members of 0.1.0 and the first ones with this report count these too."""

    p50_s: float
    p99_s: float
    refusals_per_s: float = 0.0
    """Calls that ended with a GrainError that has a code of its own, such as `sold_out`."""


class GrainRow(msgspec.Struct, frozen=True):
    """Calls of one grain in the last seconds."""

    kind: str
    identity: str
    calls_per_s: float
    longest_s: float


class AwaitedRow(msgspec.Struct, frozen=True):
    """Call that a turn has made and waits for."""

    kind: str
    identity: str
    method: str = ""


class TurnRow(msgspec.Struct, frozen=True):
    """Turn that has begun and waits for something."""

    kind: str
    identity: str
    method: str
    runs_for_s: float
    waiting: int
    """Messages that wait behind it."""

    awaits: AwaitedRow | None = None
    """Latest call of another grain for which it waits."""

    is_reentrant: bool = False
    """True if it blocks no other call of its grain."""


class TopicRow(msgspec.Struct, frozen=True):
    name: str
    subscribers: int
    unfinished: int
    """Messages that some subscriber has not finished."""

    kept: int = 0
    """Messages that the topic keeps."""


class EventRow(msgspec.Struct, frozen=True):
    number: int
    """Larger than that of each earlier event of this process."""

    at: float
    """Seconds since 1970, by the clock of the member."""

    what: str
    """`joined`, `left`, `blocked`, `lease lapsed`, ..."""

    about: str
    """Id of the member that the event is about."""

    text: str = ""
    times: int = 1


class ActivityReport(msgspec.Struct, frozen=True):
    member_id: str
    version: str
    state: str
    up_s: float
    loop_lag_s: float
    """Largest delay of the event loop in the last seconds."""

    memory_bytes: int
    """Memory of the process; 0 if unknown."""

    activations: int
    kinds: list[KindRow]
    measured_s: float
    """Time to which the rates refer; 0 while the measurement has just begun."""

    calls_per_s: float
    errors_per_s: float
    methods: list[MethodRow]
    busiest: list[GrainRow]
    slowest: list[GrainRow]
    running: list[TurnRow]
    """The turns that have been waiting for longest, with or without a call of another grain, and those with the longest
    lines of messages behind them: `ROWS_MAX` of each."""

    running_count: int
    events: list[EventRow]
    """Events after the one that the asker knew, the oldest first."""

    members: int
    """Number of members that this one knows."""

    unreachable: list[str]
    """Ids of members that it cannot reach."""

    storage: str = ""
    """Reason why no new grains can start; empty if they can."""

    storage_latency_s: float | None = None
    """Time that the database took to renew the lease; None without a lease."""

    figures: dict[str, dict[str, float]] = {}
    """Statistics of the extensions, such as topics, by the name of their class."""

    topics: list[TopicRow] = []
    """The topics with the most unfinished messages."""

    outdated_kinds: list[str] = []
    """Kinds of which the member that was started last has another version."""


class ReportActivation(msgspec.Struct, frozen=True):
    """Ask a member about one of its grains. The answer is an ActivationReport."""

    kind: str
    identity: str


class FrameRow(msgspec.Struct, frozen=True):
    """Line of code at which a turn waits, or that led there."""

    file: str
    line: int
    function: str
    code: str
    is_library: bool = False
    """True if the file belongs to Python, dbgrains or another installed package."""


class TurnReport(msgspec.Struct, frozen=True):
    """Turn that has begun and not ended."""

    method: str
    runs_for_s: float
    callers: list[str] = []
    """The calls that wait for its end, the oldest first: `cart/ada.pay`. Empty if no grain has called."""

    awaits: list[AwaitedRow] = []
    stack: list[FrameRow] = []
    """The place where it waits, the innermost frame last."""

    is_reentrant: bool = False
    """True for a `@reentrant` method or a stream: it blocks no other call of its grain."""


class WaitingRow(msgspec.Struct, frozen=True):
    method: str
    caller: str = ""
    """The call of another grain that sent it; empty if the caller is no grain."""

    gives_up_in_s: float | None = None


class ActivationReport(msgspec.Struct, frozen=True):
    state: str
    """`idle`, `running`, `ready`, `suspended`, `starting`, `stopping`, `waiting for its grant`, or `not here`."""

    token: int = 0
    may_act_s: float | None = None
    """Time for which it may act if its lease is not renewed; 0 while suspended, None without a lease."""

    age_s: float = 0.0
    idle_s: float = 0.0
    """Time since its last turn."""

    turns: list[TurnReport] = []
    waiting: list[WaitingRow] = []
    """The messages that have waited longest."""

    waiting_count: int = 0
    failure: str = ""
    """Error of the last attempt to start it, if that failed a moment ago."""

    storage: str = ""
    """Reason why no new grains can start on this member; empty if they can."""


class ReportState(msgspec.Struct, frozen=True):
    """Ask a member that hosts the kind for the declared states of a grain. The answer is a StateReport."""

    kind: str
    identity: str


class StateRow(msgspec.Struct, frozen=True):
    name: str
    value: Any = None
    """JSON form of the value. Of a large one only a part, with `…` where something is left out."""

    note: str = ""
    """Words about the value: which part of it this is, or the reason why it is missing."""


class StateReport(msgspec.Struct, frozen=True):
    is_in_memory: bool
    """True if they are those of the activation, and False if they are what is stored."""

    states: list[StateRow] = []
    """Empty if the class declares none."""


class ReportMetrics(msgspec.Struct, frozen=True):
    """Ask a member for its metrics if it serves this port. The answer is a MetricsReport."""

    port: int


class MetricsReport(msgspec.Struct, frozen=True):
    """The metrics of one member in Prometheus' text format."""

    page: str
    """Empty if the member does not serve the port."""


MESSAGES: Final = (
    ReportActivity,
    ActivityReport,
    ReportActivation,
    ActivationReport,
    ReportState,
    StateReport,
    ReportMetrics,
    MetricsReport,
)
