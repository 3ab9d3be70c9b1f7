"""`atomic` has no isolation: a block that is retried after a failure is applied once, or logs a warning."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from dbgrains import (
    GrainError,
    State,
    StorageUnavailableError,
    atomic,
    reentrant,
)
from dbgrains.errors import StateConflictError
from dbgrains.state.session import session_of
from tests.simulation.state.ledger import (
    AtomicLedger,
    lose_a_write,
    refuse,
    store_is_back,
    stored_after,
)
from tests.support.parameters import thorough_after_first

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("are_parts", [False, True])
def test_slow_block_preserves_later_commits(are_parts):
    class Hits(AtomicLedger):
        hits = State(int, default=0, index=True)

        @reentrant
        @atomic
        async def hit(self, takes_s: float) -> None:
            self.hits.value += 1
            await self.hits.save()
            await asyncio.sleep(takes_s)

        @atomic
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


def test_unsaved_mutation_is_not_retryable():
    class Keeps(AtomicLedger):
        async def on_receive(self, text: str) -> None:
            session_of(self).store.write = refuse
            await self.add(text)

    async def work(cluster):
        with pytest.raises(GrainError) as raised:
            await cluster.request("x", "keeps", "a")
        assert not raised.value.retryable

    assert stored_after(work, Keeps) == ("a", 0)


def test_reentrant_block_preserves_discovered_write():
    class Slow(AtomicLedger):
        @reentrant
        @atomic
        async def add_slowly(self) -> None:
            await self.add("b")
            store_is_back(self)
            await asyncio.sleep(1)

    async def work(cluster):
        await lose_a_write(cluster.grain(Slow, "x"))
        await cluster.grain(Slow, "x").read()
        with pytest.raises(GrainError, match="Retry the call"):
            await cluster.grain(Slow, "x").add_slowly()

    assert stored_after(work, Slow) == ("a", 1)


class Busy(AtomicLedger):
    @reentrant
    @atomic
    async def add_slowly(self, text: str, *, after_s: float = 0, takes_s: float = 0, fails: bool = False) -> None:
        await asyncio.sleep(after_s)
        self.seen.value.append(text)
        await self.seen.save()
        await asyncio.sleep(takes_s)
        await self.counts.put("all", await self.counts.get("all", 0) + 1)
        if fails:
            raise GrainError("declined")


@pytest.mark.parametrize("last_takes_s", [0, 1])
def test_failure_preserves_concurrent_mutation(last_takes_s):
    async def work(cluster):
        grain = cluster.grain(Busy, "x")
        await asyncio.gather(
            grain.add_slowly("a", takes_s=1),
            grain.add_slowly("b", after_s=0.2, fails=True),
            grain.add_slowly("c", after_s=0.4, takes_s=last_takes_s),
            return_exceptions=True,
        )
        await grain.close()

    assert stored_after(work, Busy) == ("ac", 2)


def test_concurrent_failures_leave_nothing():
    async def work(cluster):
        add = cluster.grain(Busy, "x").add_slowly
        await asyncio.gather(add("a", takes_s=1, fails=True), add("b", after_s=0.2, fails=True), return_exceptions=True)

    assert stored_after(work, Busy) == ("", 0)


def test_failure_saved_by_other_block_is_not_retryable():
    class Cut(Busy):
        async def disconnect(self) -> None:
            session_of(self).store.write = refuse

    async def work(cluster):
        grain = cluster.grain(Cut, "x")
        slow = asyncio.ensure_future(grain.add_slowly("a", takes_s=1))
        await grain.add_slowly("b", after_s=0.2)
        await grain.disconnect()
        with pytest.raises(GrainError) as raised:
            await slow
        assert not raised.value.retryable

    assert stored_after(work, Cut) == ("ab", 1)


def test_slow_block_with_unchanged_value_commits_fully():
    class Pair(AtomicLedger):
        level = State(int, default=0)

        @reentrant
        @atomic
        async def set(self, text: str, level: int, takes_s: float) -> None:
            await self.seen.save([text])
            await self.level.save(level)
            await asyncio.sleep(takes_s)

        async def read(self) -> tuple[str, int]:
            return self.seen.value[0], self.level.value

    async def work(cluster):
        grain = cluster.grain(Pair, "x")
        await asyncio.gather(grain.set("a", 0, 1), grain.set("b", 1, 0.1))

    assert stored_after(work, Pair) == ("a", 0)


@pytest.mark.parametrize("flushes_again", [False, True])
def test_unacknowledged_flush_keeps_later_items(flushes_again):
    class Collects(AtomicLedger):
        async def add(self, text: str) -> None:
            self.seen.value.append(text)

        async def on_receive(self, attempts: int) -> int:
            for _ in range(attempts):
                with suppress(StorageUnavailableError, StateConflictError):
                    async with atomic(self):
                        await self.seen.save()
                        await self.counts.put("all", len(self.seen.value))
            return attempts

        async def on_stopping(self) -> None:
            await self.on_receive(1)

    async def work(cluster):
        grain = cluster.grain(Collects, "x")
        await grain.add("a")
        await grain.fail_writes(1, arrives=True)
        await cluster.request("x", "collects", 1)
        await grain.add("b")
        if flushes_again:
            await cluster.request("x", "collects", 2)
        await grain.close()

    assert stored_after(work, Collects) == ("ab", 2)


def test_slow_explicit_save_preserves_later_count():
    class Counts(AtomicLedger):
        total = State(int, default=0)

        @reentrant
        @atomic
        async def count(self, takes_s: float) -> None:
            self.total.value += 1
            await self.total.save(self.total.value)
            await asyncio.sleep(takes_s)

        async def read(self) -> tuple[str, int]:
            return "", self.total.value

    async def work(cluster):
        grain = cluster.grain(Counts, "x")
        await asyncio.gather(grain.count(1), grain.count(0.1), grain.count(0.2))
        await grain.close()

    assert stored_after(work, Counts) == ("", 3)


def test_failure_preserves_order_of_open_blocks():
    class Copies(Busy):
        @reentrant
        @atomic
        async def add_to_copy(self, text: str) -> None:
            await asyncio.sleep(0.1)
            await self.seen.save([*self.seen.value, text])
            await asyncio.sleep(0.4)

    async def work(cluster):
        grain = cluster.grain(Copies, "x")
        await asyncio.gather(
            grain.add_slowly("a", takes_s=1),
            grain.add_to_copy("b"),
            grain.add_slowly("c", after_s=0.2, fails=True),
            return_exceptions=True,
        )
        await grain.close()

    assert stored_after(work, Copies) == ("ab", 1)


class FailsFirst(AtomicLedger):
    has_failed = False

    @atomic
    async def add(self, text: str) -> None:
        self.seen.value.append(text)
        if text == "saved":
            await self.seen.save()
        if not self.has_failed:
            self.has_failed = True
            raise GrainError("not now")
        await self.seen.save()

    async def add_in_block(self) -> None:
        async with atomic(self):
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


@pytest.mark.parametrize("way", thorough_after_first(["topic", "reminder", "outbox"]))
@pytest.mark.parametrize(("text", "count"), thorough_after_first([("saved", 1), ("unsaved", 2)]))
def test_retry_warns_after_error_before_save(way, text, count, caplog):
    assert stored_after(lambda cluster: cluster.grain(FailsFirst, "x").add_by(way, text), FailsFirst) == (
        text * count,
        0,
    )
    assert ("may be applied twice" in caplog.text) == (count == 2)


def test_error_before_save_restores_buffer():
    buffer = ["a", "b"]

    class Flushes(FailsFirst):
        @atomic
        async def add(self, text: str) -> None:
            self.seen.value.extend(buffer)
            buffer.clear()
            await super().add(text)

    assert stored_after(lambda cluster: cluster.grain(Flushes, "x").add_by("reminder", ""), Flushes) == ("ab", 0)


class Waits(Busy):
    @reentrant
    async def add_and_wait(self, text: str) -> None:
        self.seen.value.append(text)
        await asyncio.sleep(1)
        await self.seen.save()


def test_saving_rolled_back_mutation_raises():
    async def work(cluster):
        grain = cluster.grain(Waits, "x")
        waiting = asyncio.ensure_future(grain.add_and_wait("a"))
        with pytest.raises(GrainError, match="declined"):
            await grain.add_slowly("b", after_s=0.2, fails=True)
        with pytest.raises(GrainError, match="was rolled back"):
            await waiting
        await grain.add_and_wait("c")

    assert stored_after(work, Waits) == ("c", 0)


def test_mutation_saved_before_rollback_is_accepted():
    async def work(cluster):
        grain = cluster.grain(Waits, "x")
        waiting = asyncio.ensure_future(grain.add_and_wait("a"))
        await grain.add_slowly("b", after_s=0.2)
        with pytest.raises(GrainError, match="declined"):
            await grain.add_slowly("c", fails=True)
        await waiting

    assert stored_after(work, Waits) == ("ab", 1)


def test_override_may_call_atomic_method_repeatedly():
    class Splits(FailsFirst):
        has_failed = True

        async def add(self, text: str) -> None:
            for part in text:
                await super().add(part)

    assert stored_after(lambda cluster: cluster.grain(Splits, "x").add_by("outbox", "abc"), Splits) == ("abc", 0)


@pytest.mark.parametrize(("busy_s", "count"), [(0, 1), (9, 2)])
def test_possible_retry_before_rollback_warns(busy_s, count, caplog):
    class Beside(FailsFirst):
        @reentrant
        @atomic
        async def add(self, text: str) -> None:
            await asyncio.sleep(1)
            await super().add(text)

        async def work(self) -> None:
            await self.add_by("outbox", "saved")
            await asyncio.sleep(busy_s)

    assert stored_after(lambda cluster: cluster.grain(Beside, "x").work(), Beside) == ("saved" * count, 0)
    assert ("may be applied twice" in caplog.text) == (count == 2)


def test_override_may_use_several_blocks():
    class Splits(FailsFirst):
        has_failed = True

        async def add(self, text: str) -> None:
            for part in text:
                async with atomic(self):
                    await super().add(part)

    assert stored_after(lambda cluster: cluster.grain(Splits, "x").add_by("outbox", "abc"), Splits) == ("abc", 0)


def test_concurrent_acknowledgement_warns(caplog):
    class Gathers(FailsFirst):
        async def add(self, text: str) -> None:
            await asyncio.gather(*(AtomicLedger.add(self, part) for part in text))

    stored_after(lambda cluster: cluster.grain(Gathers, "x").add_by("outbox", "abc"), Gathers)
    assert "another one has acknowledged its call" in caplog.text


def test_failed_inner_block_warns_if_already_saved(caplog):
    class Inner(FailsFirst):
        @atomic
        async def add(self, text: str) -> None:
            self.seen.value.append(text)
            await self.seen.save()
            if not self.has_failed:
                self.has_failed = True
                await asyncio.sleep(2)
                raise GrainError("not now")

        @reentrant
        async def work(self) -> None:
            await self.add_by("topic", "a")
            await asyncio.sleep(1)
            await self.seen.save()

    assert stored_after(lambda cluster: cluster.grain(Inner, "x").work(), Inner) == ("aa", 0)
    assert "may be applied twice" in caplog.text
