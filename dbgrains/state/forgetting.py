"""forget: removes all that is stored for a grain, and ends its activation. `Grain.forget` calls it.

Values, maps, lists, reminders and calls of the outbox go in one write, which the token of the activation fences as any
other. After it the activation can't write any more: a save that comes late would bring a part of the grain back. The
next call starts a new grain. Stored calls that are due stay: like calls in a mailbox, they are on their way.
But a call to this grain that has run an `outbox.step` is removed, because the result of that step is removed.

Other databases can't be a part of that write. What is kept there goes first: a repeated `forget` then finds the rest.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from dbgrains.errors import ConfigError, StateFencedError
from dbgrains.grains.state_store import ForgetsGrains, MapWrite, ReminderWrite
from dbgrains.reminders.calls import calling_outbox
from dbgrains.reminders.store import Place
from dbgrains.sansio.identity import key_form, shard_of
from dbgrains.state.call_notes import FORGOTTEN_MAX
from dbgrains.state.changes import Changes, is_call
from dbgrains.state.declaration import declarations_of
from dbgrains.state.session import StateSession, session_of
from dbgrains.storage.state_stores import declared_state_store

if TYPE_CHECKING:
    from dbgrains.state.atomic import AtomicBlock


async def forget(grain: Any) -> None:
    """See `GrainBase.forget`."""
    context: Any = grain.context
    context.check_gate()
    cluster = context.system.cluster
    session = session_of(grain)
    if session is None:
        with suppress(ConfigError):  # a cluster without a place for states
            session = StateSession(context, declared_state_store(cluster))
            await session.open()
    if session is not None and not (isinstance(session.store, ForgetsGrains) and session.store.forgets_grains):
        raise ConfigError(
            f"states of {session.what}: {session.store!r} can't forget a grain; expected `forgets_grains`, and a "
            "`write` that knows `Write.forgets`"
        )

    async def forget_elsewhere(with_steps: set[str]) -> None:
        context.check_gate()
        for topic in () if session is None else session.topics | session.topics_of_steps:
            await cluster.pubsub.unsubscribe(context.cluster, topic, context.cluster_identity)
        await _cancel_reminders(context, session, with_steps)

    def forgotten() -> None:
        grain.__dbgrains_is_forgotten__ = True
        if session is not None:
            session.end(
                StateFencedError(f"states of {session.what}: this activation has forgotten the grain; nothing written")
            )
        context.deactivate()

    if session is None:
        await forget_elsewhere(set())
        forgotten()
        return
    cls: Any = type(grain)
    maps = {one.name: MapWrite(clears=True) for one in declarations_of(cls) if not one.is_value}
    changes = Changes(maps=maps, forgets=True, saved=forgotten)
    await _remove_done_calls(session, changes)
    with_steps = await _own_calls_with_steps(session)
    if with_steps and session.keeps(cluster.reminders.store):
        changes.reminders |= dict.fromkeys(with_steps, ReminderWrite())
    if session.step is None:
        await forget_elsewhere(with_steps)
    else:
        _warn_if_it_may_count_twice(context, session.step)
        changes.elsewhere.append(partial(forget_elsewhere, with_steps))  # not now: the block may still raise
    await session.save(changes)


async def _remove_done_calls(session: StateSession, changes: Changes) -> None:
    """Take the calls that are done out of their outboxes, so that they don't run again when their notes are gone."""
    calls = await session.calls.done_calls()
    if not calls:
        return
    store = session.context.system.cluster.reminders.store
    if session.step is not None and session.step.transaction is not None and session.keeps(store):
        changes.done_calls = calls  # steps that each wait for a second connection would use up the pool
        return
    for start in range(0, len(calls), FORGOTTEN_MAX):
        await asyncio.gather(*(store.cancel(*call) for call in calls[start : start + FORGOTTEN_MAX]))


async def _own_calls_with_steps(session: StateSession) -> set[str]:
    """Return the numbers of the grain's calls to itself that would repeat their steps, and warn that they go."""
    context = session.context
    grain = key_form(context.kind, context.identity)
    numbers = {call.number for call in session.calls.calls_with_steps() if call.grain == grain}
    if numbers:
        numbers &= {one.name for one in await context.system.cluster.reminders.store.of_grain(grain)}
    if count := sum((grain, number) != calling_outbox(context) for number in numbers):
        about = {"identity": context.identity, "calls": count}
        context.system.summary.warning(
            "forget removes stored calls that have run steps, and may be unfinished", about, kind=context.kind
        )
    return numbers


def _warn_if_it_may_count_twice(context: Any, step: AtomicBlock) -> None:
    """Warn if the step stores calls and may run again: `forget` removes the note that its call or message is done."""
    call = calling_outbox(context)
    is_of_other_outbox = call is not None and call.grain != key_form(context.kind, context.identity)
    if not is_of_other_outbox and not step.handles_message:
        return
    if any(one.at_us is not None and is_call(one.plan) for one in step.reminders.values()):
        context.system.summary.warning(
            "forget in a topic's message or another grain's stored call: the step's calls may be lost or made twice",
            {"identity": context.identity},
            kind=context.kind,
            help="move these calls and `forget` into another @atomic method, and call that by `self.outbox.call`",
        )


async def _cancel_reminders(context: Any, session: StateSession | None, with_steps: set[str]) -> None:
    """Cancel the reminders that are kept in another place than the states. Due calls stay, except `with_steps`."""
    try:
        store = context.system.cluster.reminders.store
    except ConfigError:
        return  # the cluster keeps none
    if session is None or not session.keeps(store):
        grain = key_form(context.kind, context.identity)
        reminders = await store.of_grain(grain)
        # `due` is asked only for its time: by `store.now_us`, which may be behind, a new call would not seem due.
        now_us = (await store.due(shard_of(grain, store.queues), Place(), 1)).now_us if reminders else 0
        for reminder in reminders:
            if reminder.name in with_steps or not reminder.is_due_call(now_us):
                await store.cancel(grain, reminder.name)
