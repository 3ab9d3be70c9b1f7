"""Deactivation of idle grains after their kind's `idle_timeout_s`.

One task per kind scans its activations; there is no timer per grain. An activation reads the system's coarse clock when
a turn starts, and again after a turn that was suspended. That clock lags by at most one scan, so a grain is deactivated
between 1 and about 1.25 timeouts after its last turn. A grain's messages to itself do not reset its idle time.
"""

import asyncio
from typing import Final

from dbgrains.concurrency.time_slice import SCANS_PER_STEP, paced
from dbgrains.core.activation.lifecycle.harmless import HarmlessStops
from dbgrains.core.activation.lifecycle.pending_work import has_unsaved_state
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.activation.protocols import ActivationHost

SCANS_PER_TIMEOUT: Final = 8

SCAN_INTERVAL_MIN_S: Final = 0.01

SCAN_INTERVAL_MAX_S: Final = 60.0


async def collect_idle(
    activator: ActivationHost, hosted: HostedKind, idle_timeout_s: float, *, only_harmless: bool = False
) -> None:
    """Deactivate the idle grains of one kind. Runs until cancelled."""
    harmless = HarmlessStops(hosted, idle_timeout_s) if only_harmless else None
    coarse = activator.system.coarse
    interval_s = min(SCAN_INTERVAL_MAX_S, max(SCAN_INTERVAL_MIN_S, idle_timeout_s / SCANS_PER_TIMEOUT))
    coarse.refresh()
    asked_at: dict[str, float] = {}  # when each idle grain with pending saves was asked to save
    while True:
        # Without jitter, a grain with a periodic timer could be busy during every scan.
        await asyncio.sleep(interval_s * (1.0 if harmless else activator.system.random.uniform(0.5, 1.0)))
        # A grain's last use was read from a clock that lags by up to `interval_s`. Allow for that, or it stops early.
        used_before = coarse.refresh() - idle_timeout_s - interval_s
        asked_before, asked_at = asked_at, {}
        async for cell in paced(list(hosted.active.values()), SCANS_PER_STEP):
            is_idle = cell.idle_since < used_before + interval_s and cell.is_idle and not cell.has_pending_replies
            # A grain without a valid lease stays, because it could not save in `on_stopping`.
            if not is_idle or not cell.may_act or cell.identity in hosted.kind.always:
                continue
            if harmless is not None and not harmless.allows(cell):
                continue
            if (saves := activator.write_behind) is not None and has_unsaved_state(cell):
                # Save one scan ahead of the stop. A stopping grain could serve no calls while it retried the write.
                # One success is enough, because a grain with a timer may always have newer changes.
                if cell.identity not in asked_before:
                    saves.save_soon(cell)
                asked_at[cell.identity] = asked_before.get(cell.identity, activator.system.clock.now())
                if not saves.has_saved_since(cell, asked_at[cell.identity]):
                    continue
            if cell.idle_since < used_before:
                activator.passivate(cell)
        if harmless is not None:
            harmless.end_scan()
