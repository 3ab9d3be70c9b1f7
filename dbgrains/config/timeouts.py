"""Converts `timeout=` arguments, which are seconds or a timedelta."""

from datetime import timedelta

from dbgrains.config.checks import REQUEST_TIMEOUT_S_MAX, check_positive
from dbgrains.config.durations import in_seconds


def check_timeout(timeout: float | timedelta, name: str = "timeout") -> float:
    """Return the timeout of a request in seconds. Raise ConfigError if it is out of range."""
    if (type(timeout) is float or type(timeout) is int) and 0 < timeout <= REQUEST_TIMEOUT_S_MAX:
        return float(timeout)  # a shortcut, because applications create a grain reference for each call
    return check_positive(name, in_seconds(timeout), maximum=REQUEST_TIMEOUT_S_MAX)
