"""`@group_commit` is a declaration: it rejects direct effects, and methods that cannot have it."""

from collections.abc import AsyncIterator

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    GrainError,
    State,
    cancellable,
    group_commit,
    oneway,
    readonly,
    reentrant,
    transaction,
)
from dbgrains.testing import until

SEEN = []


class Listener(Grain):
    async def hear(self) -> None:
        SEEN.append("call")

    @oneway
    async def hear_later(self) -> None:
        SEEN.append("one-way call")

    async def stream(self) -> AsyncIterator[int]:
        SEEN.append("stream")
        yield 1


async def hear(context):
    SEEN.append("message")


async def run_sql(poll):
    async with transaction(poll) as tx:
        await tx.connection()


async def cancel_outside(poll):
    await poll.outside.outbox.cancel(await poll.outbox.options().call_later(60, poll.vote))


async def sync(effect):
    effect()


EFFECTS = {
    "call": lambda poll: poll.listener.hear(),
    "call through the cluster": lambda poll: poll.outside.grain(Listener, "a").hear(),
    "one-way call": lambda poll: poll.listener.hear_later(),
    "stream": lambda poll: anext(poll.listener.stream()),
    "publish": lambda poll: poll.context.cluster.publisher().publish("votes", 1),
    "produce": lambda poll: sync(lambda: poll.producer.produce(1)),
    "message": lambda poll: sync(lambda: poll.context.send(poll.context.self, 1)),
    "early response": lambda poll: sync(lambda: poll.context.respond(1)),
    "job outside the commit": lambda poll: poll.outside.outbox.call(poll.outside.grain(Listener, "a").hear),
    "cancellation outside the commit": cancel_outside,
    "call in a helper": lambda poll: poll.announce(),
    "SQL": run_sql,
    "forget": lambda poll: poll.forget(),
}


class Poll(Grain, transactional=True):
    votes = State(int, default=0)
    outside = producer = None

    async def on_started(self) -> None:
        self.listener = self.context.grain(Listener, "a")

    @group_commit
    async def vote_and(self, effect: str) -> None:
        self.votes.value += 1
        await EFFECTS[effect](self)

    @group_commit
    async def vote(self) -> None:
        self.votes.value += 1
        await self.outbox.call(self.listener.hear)
        await self.outbox.publish("votes", self.votes.value)

    async def vote_and_announce(self) -> None:
        await self.vote()
        await self.announce()

    async def announce(self) -> None:
        await self.listener.hear()

    @readonly
    async def read(self) -> int:
        return self.votes.value


@pytest.fixture
async def poll(monkeypatch):
    SEEN.clear()
    async with Cluster("polls", kinds=[Poll, Listener]) as cluster, cluster.batching_producer("votes") as producer:
        monkeypatch.setattr(Poll, "outside", cluster)
        monkeypatch.setattr(Poll, "producer", producer)
        await cluster.subscribe("votes", hear)
        yield cluster.grain(Poll, "lunch")


@pytest.mark.parametrize("effect", EFFECTS)
async def test_direct_effect_fails_even_in_a_lone_call(poll, effect):
    with pytest.raises(GrainError, match=r"@group_commit method cannot .*self\.outbox"):
        await poll.vote_and(effect)
    await poll.vote()  # anything that was sent arrives before these
    await until(lambda: len(SEEN) >= 2)

    assert sorted(SEEN) == ["call", "message"]
    assert await poll.read() == 1


async def test_unmarked_method_may_call_after_a_marked_helper(poll):
    await poll.vote_and_announce()

    await until(lambda: sorted(SEEN) == ["call", "call", "message"])


@pytest.mark.parametrize(
    ("is_transactional", "name", "decorator", "text"),
    [
        (False, "vote", None, "needs a transactional method"),
        (True, "vote", readonly, "needs a transactional method"),
        (True, "vote", reentrant, "needs a transactional method"),
        (True, "_vote", None, "needs a transactional method"),
        (True, "on_started", None, "needs a transactional method"),
        (True, "vote", cancellable, "@cancellable"),
        (True, "vote", oneway, "@oneway method cannot share a write; remove @group_commit"),
        (True, "on_receive", None, "messages cannot share a write; remove @group_commit"),
    ],
)
def test_invalid_use_is_rejected_with_the_class(is_transactional, name, decorator, text):
    async def method(self, option: str = "") -> None: ...

    marked = group_commit(method if decorator is None else decorator(method))

    with pytest.raises(ConfigError, match=rf"Poll\.{name}: .*{text}"):
        type("Poll", (Grain,), {name: marked}, transactional=is_transactional)


async def test_method_that_always_commits_alone_is_logged_once():
    with capture_logs() as logs:

        class Timed(Grain, transactional=True):
            @group_commit
            async def add(self) -> None: ...

        for _ in range(2):
            async with Cluster("polls", kinds=[Timed.kind(turn_timeout_s=5)]) as cluster:
                await cluster.grain(Timed, "a").add()

    lone = [entry for entry in logs if entry["event"] == "a @group_commit method always commits alone"]
    assert sorted(entry["method"].partition("<locals>.")[2] for entry in lone) == ["Timed.add"]


def test_contract_is_unchanged():
    def contract_with(decorator):
        class Poll(Grain, transactional=True):
            @decorator
            async def vote(self, option: str) -> int: ...

        return Poll.kind().contract

    assert contract_with(group_commit).fingerprint == contract_with(lambda method: method).fingerprint
