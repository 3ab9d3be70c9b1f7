"""The requests for reports on members and grains, and their replies.

Each reply has a bounded size, however much the member hosts. A field with a default can be added, because members
ignore unknown fields. A member rejects an unknown request type with UnknownMessageTypeError.
"""

from typing import Any, Final

import msgspec

from dbgrains.model.dead_letter_summary import DeadLetterSummary

ROWS_MAX: Final = 10
"""The maximum length of each list of grains in an `ActivityReport`."""

METHODS_MAX: Final = 50
"""Methods in an `ActivityReport`: those with the most calls."""

KINDS_MAX: Final = 200
"""Kinds in an `ActivityReport`: those with the most activations."""

ASKED_ROWS_MAX: Final = 1000


class ReportActivity(msgspec.Struct, frozen=True):
    """Request an ActivityReport."""

    events_after: int = 0
    """The number of the last event that the caller already has."""

    containing: str = ""
    """Selects the topics and methods with this text in their names."""

    rows_max: int = 0
    """Raises the limits on topics, methods and kinds, at most to `ASKED_ROWS_MAX`."""


class KindRow(msgspec.Struct, frozen=True):
    name: str
    active: int
    changing: int
    """The number of activations that are starting or stopping."""


class MethodRow(msgspec.Struct, frozen=True):
    """Calls of one method in the last seconds."""

    kind: str
    method: str
    calls_per_s: float
    errors_per_s: float
    """Excludes `refusals_per_s`."""

    p50_s: float
    p99_s: float
    refusals_per_s: float = 0.0
    """Calls that raised a GrainError with a custom code, such as `sold_out`, or with `keep_class=True`."""


class GrainRow(msgspec.Struct, frozen=True):
    """Calls of one grain in the last seconds."""

    kind: str
    identity: str
    calls_per_s: float
    longest_s: float


class AwaitedRow(msgspec.Struct, frozen=True):
    """A call that a turn has made and is awaiting."""

    kind: str
    identity: str
    method: str = ""
    is_hold: bool = False
    """True if a transaction across grains waits to hold the grain, or for the call with which the grain joins."""


class TurnRow(msgspec.Struct, frozen=True):
    """A turn that has started and is suspended at an await."""

    kind: str
    identity: str
    method: str
    runs_for_s: float
    waiting: int
    """The number of messages queued behind it."""

    awaits: AwaitedRow | None = None
    """The latest call to another grain that it is awaiting."""

    is_reentrant: bool = False
    """True if it blocks no other call of its grain."""

    is_hold: bool = False
    """True if a transaction across grains holds the grain. `awaits` is then its method."""


class TopicRow(msgspec.Struct, frozen=True):
    name: str
    subscribers: int
    unfinished: int
    """The lag of its slowest subscriber."""

    kept: int = 0
    """The number of retained messages."""


class EventRow(msgspec.Struct, frozen=True):
    number: int
    """Increases with each event of the process."""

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
    """The maximum event loop lag in the last few seconds."""

    memory_bytes: int
    """Memory of the process; 0 if unknown."""

    activations: int
    kinds: list[KindRow]
    measured_s: float
    """The length of the window for the rates. 0 if sampling has just started."""

    calls_per_s: float
    errors_per_s: float
    methods: list[MethodRow]
    busiest: list[GrainRow]
    slowest: list[GrainRow]
    """Like `busiest`, it has up to `ROWS_MAX` of the application's grains, and as many internal ones."""

    running: list[TurnRow]
    """The longest turns, the longest that await no other grain, and those with the longest mailboxes: `ROWS_MAX` of
    each.
    """

    running_count: int
    events: list[EventRow]
    """The events after `ReportActivity.events_after`, oldest first."""

    members: int
    """The number of members in this member's list."""

    unreachable: list[str]
    """Ids of members that it cannot reach."""

    storage: str = ""
    """The reason why grains cannot be activated. Empty if they can."""

    storage_latency_s: float | None = None
    """Time that the database took to renew the lease; None without a lease."""

    figures: dict[str, dict[str, float]] = {}
    """Statistics of the extensions, such as topics, by the name of their class."""

    topics: list[TopicRow] = []
    """The topics with the most lag."""

    outdated_kinds: list[str] = []
    """The kinds of which the newest member has another version."""

    memory_limit_bytes: int = 0
    """The limit of its container, or else the memory of its host; 0 if unknown."""

    memory_used_bytes: int = 0
    """The usage of all processes that share that limit."""

    evicted: int = 0
    """The grains that it has evicted at a limit since it joined."""

    dead_letters: list[DeadLetterSummary] = []
    """The subscribers for which its topics have last produced dead letters."""

    takes_commands: bool = True
    """See `ClusterConfig.operator_drain`."""


class ReportActivation(msgspec.Struct, frozen=True):
    """Request an ActivationReport on one of the member's grains."""

    kind: str
    identity: str


class FrameRow(msgspec.Struct, frozen=True):
    """One stack frame of a suspended turn."""

    file: str
    line: int
    function: str
    code: str
    is_library: bool = False
    """True if the file belongs to Python, dbgrains or another installed package."""


class TurnReport(msgspec.Struct, frozen=True):
    """A turn that is in progress."""

    method: str
    runs_for_s: float
    callers: list[str] = []
    """The call chain that waits for it, oldest first, such as `cart/ada.pay`. Empty if the caller is not a grain."""

    awaits: list[AwaitedRow] = []
    stack: list[FrameRow] = []
    """The stack at which it is suspended, innermost frame last."""

    is_reentrant: bool = False
    """True for a `@reentrant` method or a stream: it blocks no other call of its grain."""

    held_by: list[AwaitedRow] = []
    """The transactions across grains that hold this grain. Without a call of theirs, `method` is "transaction"."""

    holds: list[AwaitedRow] = []
    """The other grains that its own transaction holds."""


class WaitingRow(msgspec.Struct, frozen=True):
    method: str
    caller: str = ""
    """The grain method that sent the message. Empty if the caller is not a grain."""

    gives_up_in_s: float | None = None


class ActivationReport(msgspec.Struct, frozen=True):
    state: str
    """`idle`, `running`, `ready`, `suspended`, `starting`, `stopping`, `waiting for its grant`, or `not here`."""

    token: int = 0
    may_act_s: float | None = None
    """The time until its lease expires unless it is renewed. 0 while suspended, None without a lease."""

    age_s: float = 0.0
    idle_s: float = 0.0
    """Time since its last turn."""

    turns: list[TurnReport] = []
    waiting: list[WaitingRow] = []
    """The messages that have waited longest."""

    waiting_count: int = 0
    failure: str = ""
    """The error of the last activation attempt, if that failed recently."""

    storage: str = ""
    """The reason why this member cannot activate grains. Empty if it can."""

    takes_commands: bool = True


class ReportState(msgspec.Struct, frozen=True):
    """Request a StateReport from a member that hosts the kind."""

    kind: str
    identity: str


class StateRow(msgspec.Struct, frozen=True):
    name: str
    value: Any = None
    """The value as JSON. A large value is truncated, with `…` for what is omitted."""

    note: str = ""
    """A remark for the operator: which part of the value this is, or why it is missing."""


class StateReport(msgspec.Struct, frozen=True):
    is_in_memory: bool
    """True if the values come from the activation's memory, False if they come from the store."""

    states: list[StateRow] = []
    """Empty if the class declares none."""


class ReportStored(msgspec.Struct, frozen=True):
    """Request a StoredReport from a member that hosts the kind."""

    kind: str
    identity: str


class StoredReport(msgspec.Struct, frozen=True):
    is_stored: bool


class ReportMetrics(msgspec.Struct, frozen=True):
    """Request a MetricsReport, which has the member's metrics if it serves this port."""

    port: int
    server_id: str | None = None
    """The web server of the scraped process, if that is a worker."""


class MetricsReport(msgspec.Struct, frozen=True):
    """The metrics of one member in Prometheus' text format."""

    page: str
    """Empty if the member does not serve the port."""


class ReportDatabases(msgspec.Struct, frozen=True):
    """Request a DatabaseReport."""


class DatabaseStatus(msgspec.Struct, frozen=True):
    database: str
    error: str = ""
    """The reason why writes fail. Empty if the database is available."""
    warning: str = ""
    memory_ratio: float = 0.0
    """The used fraction of its memory limit. 0 if it has none."""


class DatabaseReport(msgspec.Struct, frozen=True):
    statuses: list[DatabaseStatus]
    lost_writes: dict[str, int] = {}
    """By kind, how often a grain has found acknowledged writes missing since the process started."""
