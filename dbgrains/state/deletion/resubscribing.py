"""Restores a grain's subscription if a handler's deletion has removed it, and has then failed or crashed.

A deletion unsubscribes the grain before its final write. No caller retries a handler's deletion, and the topic does not
redeliver to a former subscriber. So the deletion first sets a reminder, which the final write deletes. If the reminder
fires, the grain still exists, and is subscribed again from the handler's message on.

Unsubscribing after the write would need no rewinding, but after a crash the topic would activate the deleted grain.
"""

from typing import Final
lazy from collections.abc import Mapping

from dbgrains.jobs.queue.calls import FORGET, parse_reminder_header
from dbgrains.jobs.queue.rules import Plan
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import REMINDER_HEADER
from dbgrains.model.identity import key_form
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.slot import PUBSUB
from dbgrains.state.receipts.key_entries import hash_of
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.pubsub.messages import TopicMessage
lazy from dbgrains.pubsub.topics import Topics
lazy from dbgrains.state.session import StateSession

PREFIX: Final = "dbgrains.resubscribe."
"""The reminder's name continues with the topic's hash, a dot, and the position before the message."""

DELAY_S: Final = 5

_PLAN: Final = Plan(FORGET, every_us=60 * SECOND_US, times=7 * 24 * 60).as_text()

log = get_logger(__name__)


async def schedule_resubscription(
    context: ActivationView, message: TopicMessage, *, has_reminders_with_state: bool
) -> None:
    """Set the reminder, if the topic would redeliver `message` after a crash."""
    topics = PUBSUB.for_system(context.system)
    if not (isinstance(topics, Topics) and await topics._redelivers(message.topic, context.cluster_identity)):
        return
    if not has_reminders_with_state:  # the final write could not delete the reminder
        context.system.summary.warning(
            "forget in a topic handler: a crash can lose the message, because the state's database has no reminders",
            {"identity": context.identity},
            kind=context.kind,
            help="keep both in one database, or call `forget` in a job that the handler stores by `self.outbox.call`",
        )
        return
    reminders, grain = REMINDERS.for_system(context.system), key_form(context.kind, context.identity)
    name = f"{_prefix_of(message.topic)}{Position(message.epoch, message.sequence - 1)}"
    await reminders.store.set(grain, name, _PLAN, due_us=None, delay_us=DELAY_S * SECOND_US, keep=False)
    reminders.waker.wake_if_inactive(grain)


def resubscription_in(headers: Mapping[str, str] | None) -> str | None:
    """The name of the reminder that has sent `headers`, if it is one of this module."""
    if not headers or REMINDER_HEADER not in headers:
        return None
    name, _ = parse_reminder_header(headers[REMINDER_HEADER])
    return name if name.startswith(PREFIX) else None


async def resubscribe(session: StateSession, name: str) -> None:
    """Carry out the reminder `name`, and cancel it. A grain that has unsubscribed itself since stays unsubscribed."""
    context = session.context
    store, grain = REMINDERS.for_system(context.system).store, key_form(context.kind, context.identity)
    if await store.get(grain, name) is None:
        return  # a slow deletion has succeeded since this call was sent
    if topic := next((topic for topic in session.topics if name.startswith(_prefix_of(topic))), None):
        topics, who, start = PUBSUB.for_system(context.system), context.cluster_identity, name.rpartition(".")[2]
        await topics.unsubscribe(context.cluster, topic, who, timeout=None)  # an existing subscription ignores `start`
        await topics.subscribe(
            context.cluster, topic, who, guarantee="at_least_once", on_gap=None, timeout=None, start=start
        )
        log.warning("subscription restored after a failed forget", grain=session.what, topic=topic, after=start)
    await store.cancel(grain, name)


def _prefix_of(topic: str) -> str:
    return f"{PREFIX}{hash_of(topic).hex()}."
