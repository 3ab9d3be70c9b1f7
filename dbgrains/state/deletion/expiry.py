"""Retention: deletes a grain that has had no activation for `forget_after`.

A reminder triggers the deletion, so the grain need not be in memory. Each activation resets the reminder when it
starts, and periodically while it lives. A grain that has saved nothing has no such reminder, so requests for random
identities leave nothing behind.
"""

from datetime import timedelta
from functools import partial
from typing import Final

from dbgrains.errors import DbgrainsError
from dbgrains.jobs.queue.calls import FORGET
from dbgrains.jobs.queue.rules import Plan
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import REMINDER_HEADER
from dbgrains.model.identity import encoded, key_form
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.activation.view import ActivationView

INTERVAL_FRACTION: Final = 1 / 8
"""Fraction of `forget_after` after which an active grain resets its reminder."""

INTERVAL_MAX_S: Final = 86_400.0

RETRY_S: Final = 60.0
"""Longest delay before a retry when the reminder could not be set."""

log = get_logger(__name__)


async def confirm_expiry(context: ActivationView, headers: Headers | None) -> bool:
    """Return whether the retention reminder that sent `headers` may delete its grain. If not, reschedule it as needed.

    The reminder was set under the configuration of the grain's last activation. The current `forget_after` takes
    precedence if it is longer.
    """
    forget_after = context.hosted.kind.forget_after
    reminders = await REMINDERS.for_system(context.system).store.of_grain(key_form(context.kind, context.identity))
    expiry = next((reminder for reminder in reminders if reminder.name == FORGET), None)
    if forget_after is None or expiry is None:
        return False
    if (headers or {}).get(REMINDER_HEADER) != f"{expiry.version} {encoded(FORGET)}":
        return False  # an activation has reset the reminder since this call was sent
    entries = (reminder.read() for reminder in reminders)
    has_unfinished_work = any(plan.method != FORGET and not progress.over for plan, progress in entries)
    if has_unfinished_work:
        await _set_expiry(context, forget_after)
        return False
    former_delay_us = expiry.read()[0].every_us  # the reminder fires once, so this field only records its delay
    extension_us: int = _delay_us(forget_after) - former_delay_us
    if extension_us > 0:
        await _set_expiry(context, forget_after, due_us=expiry.due_us + extension_us)
    return extension_us <= 0


async def postpone_expiry(context: ActivationView) -> None:
    """Restart the retention period of an inactive grain, because a job waits there."""
    if (forget_after := context.hosted.kind.forget_after) is not None:
        await _set_expiry(context, forget_after)


async def keep_alive(context: ActivationView, forget_after: timedelta, *, is_starting: bool = False) -> None:
    """Restart the grain's retention period, now and periodically until it is deactivated.

    An activation fails to start if the reminder cannot be reset: the old reminder could delete what it saves.
    """
    interval_s = _interval_s(forget_after)
    try:
        await _set_expiry(context, forget_after)
    except DbgrainsError as error:
        if is_starting:
            raise
        interval_s = min(interval_s, RETRY_S)
        log.debug("retention reminder not reset", kind=context.kind, identity=context.identity, error=str(error))
    context.run_later(interval_s, partial(keep_alive, context, forget_after))


async def _set_expiry(context: ActivationView, forget_after: timedelta, due_us: int | None = None) -> None:
    reminders, grain = REMINDERS.for_system(context.system), key_form(context.kind, context.identity)
    delay_us = _delay_us(forget_after)
    # The reminder fires once. Its plan records the period, for `confirm_expiry` and for imports.
    plan = Plan(FORGET, every_us=delay_us, times=1).as_text()
    await reminders.store.set(grain, FORGET, plan, due_us=due_us, delay_us=delay_us, keep=False)
    reminders.waker.wake_if_inactive(grain)


def _interval_s(forget_after: timedelta) -> float:
    return min(forget_after.total_seconds() * INTERVAL_FRACTION, INTERVAL_MAX_S)


def _delay_us(forget_after: timedelta) -> int:
    """Time from a reset to the deletion. The grain may be used for one more interval without another reset."""
    return round((forget_after.total_seconds() + _interval_s(forget_after)) * SECOND_US)
