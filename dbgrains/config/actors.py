"""Settings of the actor system of one process."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from dbgrains.config.checks import (
    REQUEST_TIMEOUT_S_MAX,
    check_count,
    check_function,
    check_positive,
    names_its_settings,
)


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class ActorSystemConfig:
    """Settings of one process's actors."""

    throughput: int = 300
    """Messages that one actor may handle before other actors may run."""

    request_timeout_s: float = 5.0
    """Deadline of a request to an actor that names none."""

    seed: int | None = None
    """Seed of the system's only random generator; None draws one (logged at start)."""

    dead_letter_log_interval_s: float = 1.0
    """Length of one interval for `dead_letter_log_count_max`. A storm of dead letters must not become a storm of log
    lines."""

    dead_letter_log_count_max: int = 3
    """Dead letters logged per interval; the rest are only counted."""

    stop_timeout_s: float = 10.0
    """Budget of `ActorSystem.shutdown`: actors that have not stopped by then are cancelled. So is each callback of
    `on_shutdown` that takes longer."""

    diagnostics: Callable[[object], str] | None = None
    """Renders a message for an error text or a log; None shows its type only, because messages hold secrets."""

    def __post_init__(self) -> None:
        check_count("throughput", self.throughput)
        check_positive("request_timeout_s", self.request_timeout_s, maximum=REQUEST_TIMEOUT_S_MAX)
        check_count("dead_letter_log_count_max", self.dead_letter_log_count_max, minimum=0)
        check_positive("dead_letter_log_interval_s", self.dead_letter_log_interval_s)
        check_positive("stop_timeout_s", self.stop_timeout_s)
        if self.diagnostics is not None:
            check_function("diagnostics", self.diagnostics, "a message and returns text", may_wait=False)
