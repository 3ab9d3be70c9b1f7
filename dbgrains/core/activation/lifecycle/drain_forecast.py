"""Warns while a member holds more grains than a graceful shutdown could stop within `shutdown_timeout_s`."""

import asyncio
from collections.abc import Callable, Collection
from itertools import islice
from math import ceil
from typing import Final

from dbgrains.core.activation.lifecycle.pending_work import has_stopping_hook, has_unsaved_state
from dbgrains.logs.logger import get_logger
lazy from dbgrains.core.activation.hosted_kind import HostedKind

INTERVAL_S: Final = 10.0

SAMPLE_SIZE: Final = 200
"""About this many grains of each kind are inspected, so that a check does not block a large member."""

SAVE_S: Final = 300e-6
"""The time to stop a grain that saves once. A hook counts as one save, because its duration is unknown."""

IDLE_S: Final = 25e-6
"""The time to stop any other grain."""

USABLE_SHARE: Final = 0.8
"""The fraction of the timeout that the other steps of a shutdown leave for stopping grains."""

log = get_logger(__name__)


async def warn_of_slow_drain(
    member_id: str, timeout_s: float, kinds: Collection[HostedKind], count_grains: Callable[[], int]
) -> None:
    """Check periodically, and return after the first warning."""
    while True:
        await asyncio.sleep(INTERVAL_S)
        count, saving_count = count_grains(), sum(map(_estimate_saving, kinds))
        needed_s = (saving_count * SAVE_S + (count - saving_count) * IDLE_S) / USABLE_SHARE
        if needed_s > timeout_s:
            log.warning(
                "a shutdown may not stop all grains in time", member=member_id, grains=count,
                unsaved_or_with_hook=saving_count, shutdown_timeout_s=timeout_s,
                help=f"raise ClusterConfig.shutdown_timeout_s to {ceil(2 * needed_s)} or more, or add members",
            )  # fmt: skip
            return


def _estimate_saving(hosted: HostedKind) -> int:
    """Estimate how many active grains of a kind have pending saves or an `on_stopping` hook."""
    stride = (len(hosted.active) // SAMPLE_SIZE) | 1  # odd, in case two sorts of grains were activated in turns
    sample = islice(hosted.active.values(), 0, None, stride)
    return min(len(hosted.active), stride * sum(has_unsaved_state(cell) or has_stopping_hook(cell) for cell in sample))
