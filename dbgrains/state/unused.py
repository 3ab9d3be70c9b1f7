"""expect_use: has a grain forgotten that was not used for `forget_after`.

A reminder does it, so the grain need not be in memory. Each activation sets it anew when it starts, and now and then as
long as it lives. So it only comes when there was no activation for that long, and then the activation that it starts
forgets the grain, unless that has something planned. A grain that has saved nothing has no such reminder: names that
strangers try leave none.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from typing import Any, Final

from dbgrains.errors import DbgrainsError
from dbgrains.logger import get_logger
from dbgrains.reminders.calls import FORGET, REMINDER_HEADER
from dbgrains.reminders.rules import Plan
from dbgrains.reminders.schedule import SECOND_US
from dbgrains.sansio.identity import encoded, key_form

INTERVAL_SHARE: Final = 1 / 8
"""Part of `forget_after` after which a grain that lives is noted as used again."""

INTERVAL_MAX_S: Final = 86_400.0

RETRY_S: Final = 60.0
"""Longest pause before the next attempt, after the reminder could not be set."""

log = get_logger(__name__)


async def is_unused(context: Any) -> bool:
    """True if the activation that is starting was started to forget the grain, and may do so.

    Not if the grain was used after the call was made, or has other reminders, or calls in its outbox.
    """
    headers = context.start_headers or {}
    version, _, name = str(headers.get(REMINDER_HEADER, "")).partition(" ")
    if name != encoded(FORGET):
        return False
    grain = key_form(context.kind, context.identity)
    reminders = await context.system.cluster.reminders.store.of_grain(grain)
    return all(one.version == int(version) if one.name == FORGET else one.read()[1].over for one in reminders)


async def expect_use(context: Any, forget_after: timedelta, *, is_starting: bool = False) -> None:
    """Note that the grain is used, and have it forgotten if that was the last time.

    A start fails if that can't be noted: the reminder of an earlier activation could forget what this one saves.
    """
    after_s = forget_after.total_seconds()
    interval_s = min(after_s * INTERVAL_SHARE, INTERVAL_MAX_S)
    extension, grain = context.system.cluster.reminders, key_form(context.kind, context.identity)
    delay_us = round((after_s + interval_s) * SECOND_US)
    try:
        # It comes once. The plan has the time so that it begins anew when the grain is imported from an old file.
        plan = Plan(FORGET, every_us=delay_us, times=1).as_text()
        await extension.store.set(grain, FORGET, plan, due_us=None, delay_us=delay_us, keep=False)
        extension.was_set(grain)
    except DbgrainsError as error:
        if is_starting:
            raise
        interval_s = min(interval_s, RETRY_S)
        log.debug("use of a grain not noted", kind=context.kind, identity=context.identity, error=str(error))
    context.run_later(interval_s, partial(expect_use, context, forget_after))
