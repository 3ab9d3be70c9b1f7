"""Logs what a shutdown is waiting for, once it has taken longer than an operator would expect."""

from itertools import islice
from typing import Final

from dbgrains.logs.logger import get_logger
lazy from dbgrains.core.activation.activator import Activator

SLOW_SHUTDOWN_S: Final = 2.0

EXAMPLES_MAX: Final = 3

log = get_logger(__name__)


def log_slow_shutdown(activator: Activator, step: str, log_fields: dict[str, str]) -> None:
    """Name the `step` in progress, some grains that are still stopping, and some whose jobs or reminders still run."""
    stopping = (f"{hosted.name}/{identity:.80}" for hosted in activator.kinds.values() for identity in hosted.pending)
    called = (f"{grain.kind}/{grain.identity:.80}" for grain in activator.job_receivers())
    examples = {"grains": list(islice(stopping, EXAMPLES_MAX)), "jobs_of": list(islice(called, EXAMPLES_MAX))}
    log.info(
        "shutdown is waiting", **log_fields, step=step, activations=activator.count,
        **{name: names for name, names in examples.items() if names},
        shutdown_timeout_s=activator.config.shutdown_timeout_s,
    )  # fmt: skip
