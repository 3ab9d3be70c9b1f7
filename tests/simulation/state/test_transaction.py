"""A transaction that is retried after a failure is applied exactly once."""

import asyncio
import contextvars
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import (
    Cluster,
    GrainError,
    State,
    StorageUnavailableError,
    reentrant,
    transaction,
)
from dbgrains.errors import StateError
from dbgrains.jobs.queue.calls import CallId
from dbgrains.state.session import session_of
from tests.simulation.state.ledger import (
    Ledger,
    TransactionalLedger,
    lose_a_write,
    publish_in_outage,
    refuse,
    store_is_back,
    stored_after,
)


@pytest.fixture(params=[TransactionalLedger, Ledger])
def ledger(request):
    return request.param


@pytest.mark.slow
@pytest.mark.parametrize("arrives", [False, True])
@pytest.mark.parametrize("retries", [False, True])
def test_block_that_failed_first_applies_once(arrives: bool, retries: bool):
    errors = [ValueError("the message comes again")] * 2

    class Parts(Ledger):
        async def on_receive(self, text: str) -> None:
            for part in text:
                for _ in range(1 + retries):
                    with suppress(StorageUnavailableError):
                        await super().on_receive(part)
                        break
            self.context.deactivate()  # the deduplication record is read again
            if errors:
                raise errors.pop()

    assert publish_in_outage(Parts, "abc", 1, arrives) == ("abc" if arrives or retries else "bca", 3)


@pytest.mark.slow
@pytest.mark.parametrize("arrives", [False, True])
def test_dedup_record_matches_uncertain_write(arrives: bool):
    found = list[bool]()

    class Called(Ledger):
        async def note(self) -> None:
            session, call = session_of(self), CallId("other/y", "1")
            assert session is not None
            await self.fail_writes(1, arrives)
            with suppress(StorageUnavailableError):
                await session.journal.record_done(call)
            found.append(await session.journal.is_done(call))

    stored_after(lambda cluster: cluster.grain(Called, "x").note(), Called)

    assert found == [arrives]


@pytest.mark.parametrize(("topic", "count"), [("news", 2), ("kept", 2)])
def test_twice_forwarded_message_is_not_silently_skipped(topic: str, count: int, caplog: pytest.LogCaptureFixture):
    async def work(cluster: Cluster) -> None:
        pid = await cluster.get("x", "ledger")
        for _ in range(2):

            async def forward(context: Any) -> None:
                context.forward(pid)

            await cluster.subscribe(topic, forward)
        await cluster.publisher().publish(topic, "a")

    assert stored_after(work, Ledger) == ("a" * count, count)
    assert caplog.text.count("topic messages skipped") == 2 - count


def test_concurrent_blocks_apply_once(ledger):
    class Beside(ledger):
        async def on_receive(self, text: str) -> None:
            await asyncio.gather(*map(super().on_receive, text), return_exceptions=True)
            if len(self.seen.value) < len(text):
                raise ValueError("the message comes again")

    seen, count = publish_in_outage(Beside, "abc", 1, arrives=False)

    assert (sorted(seen), count) == (["a", "b", "c"], 3)


def test_outer_transaction_can_be_retried():
    class Again(Ledger):
        async def on_receive(self, text: str) -> None:
            for _ in range(2):
                with suppress(StorageUnavailableError):
                    async with transaction(self):
                        for part in text:
                            await super().on_receive(part)
                    return

    assert publish_in_outage(Again, "abc", 1, arrives=False) == ("abc", 3)


def test_task_saves_independently_after_commit(ledger):
    class Starts(ledger):
        async def add(self, text: str) -> None:
            self.task = asyncio.create_task(super().add(text))

    assert publish_in_outage(Starts, "a", 0, arrives=False) == ("a", 1)


def test_task_of_cancelled_transaction_saves_nothing(ledger):
    pauses = [0, 3]

    class Impatient(ledger):
        async def on_receive(self, text: str) -> None:
            async with asyncio.timeout(1):
                await super().on_receive(text)

        async def _add_later(self, text):
            await asyncio.sleep(pauses.pop())
            with suppress(StateError):
                await super().add(text)

        async def add(self, text: str) -> None:
            await asyncio.shield(self._add_later(text))

    assert publish_in_outage(Impatient, "a", 0, arrives=False) == ("a", 1)


@pytest.mark.slow
def test_aliased_on_receive_applies_once(ledger):
    class Named(ledger):
        on_receive = ledger.add

    async def work(cluster: Cluster) -> None:
        await cluster.publisher().publish("kept", "a")
        for _ in range(2):
            await cluster.subscribe("kept", cluster.grain(Named, "x"), guarantee="at_least_once", start="first")
            await asyncio.sleep(1)
            await cluster.unsubscribe("kept", cluster.grain(Named, "x"))

    assert stored_after(work, Named) == ("a", 1)


def test_background_on_receive_takes_no_dedup_record():
    class Both(Ledger):
        async def on_started(self) -> None:
            self.has_message = asyncio.Event()
            self.task = asyncio.create_task(self.poll())

        async def poll(self) -> None:
            await self.has_message.wait()
            await super().on_receive("p")

        async def on_receive(self, text: str) -> None:
            if not self.has_message.is_set():
                self.has_message.set()
                await self.task
                raise GrainError("comes again")
            await super().on_receive(text)

    assert publish_in_outage(Both, "a", 0, False) == ("pa", 2)


@pytest.mark.slow
@pytest.mark.parametrize("are_parts", [False, True])
def test_slow_transaction_preserves_later_commits(are_parts):
    class Hits(Ledger):
        hits = State(int, default=0, index=True)

        @reentrant
        @transaction
        async def hit(self, takes_s: float) -> None:
            self.hits.value += 1
            await asyncio.sleep(takes_s)

        @transaction
        async def hit_in_parts(self) -> None:
            await hit_three_times(self)

        async def read(self) -> tuple[str, int]:
            return "", self.hits.value

    async def hit_three_times(grain):
        await asyncio.gather(*map(grain.hit, (0.3, 0.2, 0.1)))

    async def work(cluster):
        grain = cluster.grain(Hits, "x")
        await (grain.hit_in_parts() if are_parts else hit_three_times(grain))
        await grain.close()
        assert len([one async for one in cluster.find(Hits, Hits.hits == 3)]) == 1

    assert stored_after(work, Hits) == ("", 3)


class Sender(Ledger):
    async def add_in_block(self) -> None:
        async with transaction(self):
            await self.add(self.text)
            await self.reminders.acknowledge()

    async def add_by(self, way: str, text: str) -> None:
        if way == "reminder":
            self.text = text
            await self.reminders.set("add", self.add_in_block, after=timedelta(milliseconds=1))
        elif way == "outbox":
            await self.outbox.call(self.context.grain(type(self), "x").add, text)
        else:
            await self.context.cluster.subscribe("kept", self.context.grain(type(self), "x"), guarantee="at_least_once")
            await self.context.cluster.publisher().publish("kept", text, wait_for="accepted")


@pytest.mark.slow
@pytest.mark.parametrize("way", ["topic", "reminder", "outbox"])
def test_error_after_changes_applies_once(way):
    errors = [GrainError("not now")]

    class FailsFirst(Sender):
        @transaction
        async def add(self, text: str) -> None:
            await super().add(text)
            if errors:
                raise errors.pop()

    assert stored_after(lambda cluster: cluster.grain(FailsFirst, "x").add_by(way, "a"), FailsFirst) == ("a", 1)


@pytest.mark.slow
@pytest.mark.parametrize("at_once", [False, True])
def test_override_may_run_several_transactions(at_once):
    class Splits(Sender):
        async def add(self, text: str) -> None:
            for parts in [text] if at_once else text:
                await asyncio.gather(*map(super().add, parts))

    assert stored_after(lambda cluster: cluster.grain(Splits, "x").add_by("outbox", "abc"), Splits) == ("abc", 3)


def test_failure_preserves_concurrent_mutations(ledger):
    class Busy(ledger):
        @reentrant
        @transaction
        async def add(self, text: str) -> None:
            await super().add(text)
            await asyncio.sleep(1)
            if text == "b":
                raise GrainError("declined")

    async def work(cluster):
        await asyncio.gather(*map(cluster.grain(Busy, "x").add, "abc"), return_exceptions=True)

    assert stored_after(work, Busy) == ("ac", 2)


def test_unsent_commit_is_retryable(ledger):
    class Disconnected(ledger):
        async def on_receive(self, text: str) -> None:
            session_of(self).store.write = refuse
            await self.add(text)

    async def work(cluster):
        with pytest.raises(GrainError) as raised:
            await cluster.request("x", "disconnected", "a")
        assert raised.value.retryable

    assert stored_after(work, Disconnected) == ("", 0)


def test_timed_out_waiter_does_not_run(ledger):
    class Impatient(ledger):
        @reentrant
        async def add_within(self, text: str, timeout_s: float, takes_s: float) -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s), transaction(self):
                    await self.add(text)
                    await asyncio.sleep(takes_s)

    async def work(cluster):
        add = cluster.grain(Impatient, "x").add_within
        await asyncio.gather(add("a", timeout_s=3, takes_s=2), add("b", timeout_s=1, takes_s=0))

    assert stored_after(work, Impatient) == ("a", 1)


def test_stale_check_does_not_duplicate_commit():
    class Checks(Ledger):
        async def add_if_new(self, text: str) -> None:
            if text not in self.seen.value:
                store_is_back(self)
                await self.add(text)

    async def work(cluster):
        await lose_a_write(cluster.grain(Checks, "x"))
        with pytest.raises(GrainError, match="Retry the call"):
            await cluster.grain(Checks, "x").add_if_new("a")

    assert stored_after(work, Checks) == ("a", 1)


def test_rolled_back_mutation_is_not_silently_lost():
    class Holds(Ledger):
        @reentrant
        async def add_later(self) -> None:
            seen = self.seen.value
            await asyncio.sleep(2)
            seen.append("a")
            await self.seen.save()

        @transaction
        async def decline(self) -> None:
            await asyncio.sleep(1)
            await self.add("b")
            raise GrainError("declined")

    async def work(cluster):
        grain = cluster.grain(Holds, "x")
        error, _ = await asyncio.gather(grain.add_later(), grain.decline(), return_exceptions=True)
        assert "was rolled back" in str(error)

    assert stored_after(work, Holds) == ("", 0)


def test_replaced_assignment_is_not_silently_lost():
    class Assigns(Ledger):
        @reentrant
        async def set_slowly(self) -> None:
            self.seen.value = ["a"]
            await asyncio.sleep(2)
            await self.seen.save()

        @transaction
        async def reset(self) -> None:
            await asyncio.sleep(1)
            self.seen.value = ["b"]

    async def work(cluster):
        grain = cluster.grain(Assigns, "x")
        with pytest.raises(GrainError, match="replaced by a transaction"):
            await asyncio.gather(grain.set_slowly(), grain.reset())

    assert stored_after(work, Assigns) == ("b", 0)


def test_rejected_save_reports_possible_commit():
    class Mutates(Ledger):
        @reentrant
        async def add_and_wait(self) -> None:
            self.seen.value.append("a")
            await asyncio.sleep(2)
            await self.seen.save()

    async def work(cluster):
        grain = cluster.grain(Mutates, "x")
        waiting = asyncio.ensure_future(grain.add_and_wait())
        await asyncio.sleep(1)
        await grain.add("b")
        with pytest.raises(GrainError, match="may have stored its mutations"):
            await waiting

    assert stored_after(work, Mutates) == ("ab", 1)


def test_concurrent_failures_leave_nothing(ledger):
    class Declines(ledger):
        @reentrant
        @transaction
        async def add_slowly(self, text: str, takes_s: float) -> None:
            await self.add(text)
            await asyncio.sleep(takes_s)
            raise GrainError("declined")

    async def work(cluster):
        add = cluster.grain(Declines, "x").add_slowly
        errors = await asyncio.gather(add("a", 1), add("b", 0.2), return_exceptions=True)
        assert ["declined" in str(error) for error in errors] == [True, True]

    assert stored_after(work, Declines) == ("", 0)


def test_concurrent_transaction_preserves_discovered_write():
    class Slow(Ledger):
        @reentrant
        async def add_slowly(self) -> None:
            store_is_back(self)
            async with transaction(self):
                await self.add("b")
                await asyncio.sleep(1)

    async def work(cluster):
        grain = cluster.grain(Slow, "x")
        await lose_a_write(grain)
        assert (await grain.read())[0] == ""
        await grain.add_slowly()
        await grain.close()

    assert stored_after(work, Slow) == ("ab", 2)


@pytest.mark.parametrize("flushes_again", [False, True])
def test_unacknowledged_flush_keeps_later_items(flushes_again):
    class Collects(Ledger):
        async def collect(self, text: str) -> None:
            async def append() -> None:
                self.seen.value.append(text)

            await asyncio.create_task(append(), context=contextvars.Context())  # a background task need not save

        async def flush(self) -> None:
            with suppress(StorageUnavailableError):
                async with transaction(self):
                    await self.seen.save()
                    await self.counts.put("all", len(self.seen.value))

        async def on_stopping(self) -> None:
            await self.flush()

    async def work(cluster):
        grain = cluster.grain(Collects, "x")
        await grain.collect("a")
        await grain.fail_writes(1, arrives=True)
        await grain.flush()
        await grain.collect("b")
        if flushes_again:
            await grain.flush()
        await grain.close()

    assert stored_after(work, Collects) == ("ab", 2)
