"""Settings of the actor system of one process."""

from collections.abc import Callable
from dataclasses import dataclass

from dbgrains.config.checks import (
    REQUEST_TIMEOUT_S_MAX,
    check_count,
    check_function,
    check_positive,
    names_its_settings,
)
from dbgrains.config.durations import Seconds, convert_durations, seconds


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class ActorSystemConfig:
    """Settings of the actor system in one process."""

    throughput: int = 300
    """The number of messages that an actor may process before it yields to other actors."""

    request_timeout_s: Seconds = seconds(5.0)
    """The default timeout for a request to an actor."""

    seed: int | None = None
    """The seed of the system's random number generator. None generates a seed and logs it at startup."""

    dead_letter_log_interval_s: Seconds = seconds(1.0)
    """The interval to which `dead_letter_log_count_max` applies."""

    dead_letter_log_count_max: int = 3
    """The number of dead letters logged per interval. The rest are only counted, so that they cannot flood the log."""

    stop_timeout_s: Seconds = seconds(10.0)
    """The timeout for `ActorSystem.shutdown`. Actors and `on_shutdown` callbacks that take longer are cancelled."""

    diagnostics: Callable[[object], str] | None = None
    """Formats a message for errors and logs. None shows only the type, because messages may contain secrets."""

    def __post_init__(self) -> None:
        convert_durations(self)
        check_count("throughput", self.throughput)
        check_positive("request_timeout_s", self.request_timeout_s, maximum=REQUEST_TIMEOUT_S_MAX)
        check_count("dead_letter_log_count_max", self.dead_letter_log_count_max, minimum=0)
        check_positive("dead_letter_log_interval_s", self.dead_letter_log_interval_s)
        check_positive("stop_timeout_s", self.stop_timeout_s)
        if self.diagnostics is not None:
            check_function("diagnostics", self.diagnostics, "a message and returns text", may_wait=False)
