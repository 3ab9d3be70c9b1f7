"""A `save()` outside a transaction does not undo or repeat a write whose reply was lost."""

import asyncio
from contextlib import suppress

import pytest

from dbgrains import (
    Cluster,
    GrainError,
    State,
    StateList,
    StorageUnavailableError,
    transaction,
)
from dbgrains.errors import StateConflictError, StateError
from dbgrains.state.session import session_of
from tests.simulation.state.ledger import Ledger, lose_a_write, store_is_back, stored_after

pytestmark = pytest.mark.slow


def test_earlier_method_preserves_discovered_write():
    class TwoSaves(Ledger):
        note = State(int, default=0)

        async def add_after_note(self, text: str) -> None:
            seen = [*self.seen.value, text]
            vars(session_of(self).store).pop("write", None)  # the store is back
            await self.note.save(1)
            await self.seen.save(seen)

    async def work(cluster: Cluster) -> None:
        grain = cluster.grain(TwoSaves, "x")
        await grain.fail_writes(1000, arrives=True)
        for call in (grain.add("a"), grain.add_after_note("b")):
            with pytest.raises(GrainError):
                await call
        await grain.add_after_note("b")

    assert stored_after(work, TwoSaves) == ("ab", 1)


@pytest.mark.parametrize("at_once", [False, True])
def test_stale_resave_preserves_uncertain_write(at_once):
    errors = []

    class Stubborn(Ledger):
        async def save_twice(self) -> None:
            seen = [*self.seen.value, "b"]
            store_is_back(self)
            for count in [2] if at_once else [1, 1]:
                errors.extend(
                    await asyncio.gather(*(self.seen.save(seen) for _ in range(count)), return_exceptions=True)
                )

    async def work(cluster):
        grain = cluster.grain(Stubborn, "x")
        await lose_a_write(grain)
        await grain.save_twice()
        await grain.add("c")

    assert stored_after(work, Stubborn) == ("ac", 2)
    assert list(map(type, errors)) == [
        StorageUnavailableError,
        StorageUnavailableError if at_once else StateError,
    ]


@pytest.mark.parametrize("order", [1, -1])
def test_deactivation_saves_only_other_fields(order):
    class Stops(Ledger):
        last = State(int, default=0)

        async def on_stopping(self) -> None:
            store_is_back(self)
            for state, value in [(self.last, 7), (self.seen, ["b"])][::order]:
                with suppress(StorageUnavailableError, StateConflictError):
                    await state.save(value)

        async def read(self) -> tuple[str, int]:
            return "".join(self.seen.value), self.last.value

    async def work(cluster):
        await lose_a_write(cluster.grain(Stops, "x"))
        await cluster.grain(Stops, "x").close()

    assert stored_after(work, Stops) == ("a", 7)


def test_missed_item_is_not_appended_twice():
    class Journal(Ledger):
        entries = StateList(tuple[str, float], maxlen=9)

        async def add(self, text: str, ends_outage: bool = False) -> None:
            if ends_outage:
                store_is_back(self)
            if text not in dict(self.entries):
                await self.entries.append((text, asyncio.get_running_loop().time()))

        async def read(self) -> tuple[str, int]:
            return "", len(self.entries)

    async def work(cluster):
        await lose_a_write(cluster.grain(Journal, "x"))
        with pytest.raises(GrainError, match="Retry the call"):
            await cluster.grain(Journal, "x").add("a", ends_outage=True)

    assert stored_after(work, Journal) == ("", 1)


def test_unacknowledged_put_spares_next_message():
    class Puts(Ledger):
        async def on_receive(self, text: str) -> None:
            with suppress(StorageUnavailableError):
                await self.counts.put(text, 1)

    async def work(cluster):
        await cluster.subscribe("news", cluster.grain(Puts, "x"), guarantee="at_most_once")
        await cluster.grain(Puts, "x").fail_writes(1, arrives=True)
        for text in ("first", "all"):
            await cluster.publisher().publish("news", text)
            await asyncio.sleep(30)

    assert stored_after(work, Puts) == ("", 1)


def test_save_works_after_two_lost_replies():
    class Persistent(Ledger):
        async def add(self, text: str) -> None:
            store = session_of(self).store
            write = store.write

            async def lose_answer(context, version, change):
                reply = await write(context, version, change)
                if change.values:
                    raise StorageUnavailableError("no answer")
                return reply

            store.write = lose_answer
            for earlier in "ab":
                with suppress(StorageUnavailableError):
                    await self.seen.save([earlier])
            store_is_back(self)
            await self.seen.save([text])

    assert stored_after(lambda cluster: cluster.grain(Persistent, "x").add("c"), Persistent) == ("c", 0)


def test_stale_save_preserves_transaction():
    class Counts(Ledger):
        total = State(int, default=0)

        @transaction
        async def add(self, text: str) -> None:
            self.total.value += 1

        async def add_ten(self) -> None:
            store_is_back(self)
            await self.total.save(self.total.value + 10)

        async def read(self) -> tuple[str, int]:
            return "", self.total.value

    async def work(cluster):
        grain = cluster.grain(Counts, "x")
        await lose_a_write(grain)
        with pytest.raises(GrainError, match="Retry the call"):
            await grain.add_ten()
        await grain.add_ten()

    assert stored_after(work, Counts) == ("", 11)
