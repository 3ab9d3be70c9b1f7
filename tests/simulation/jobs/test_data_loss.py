"""A job whose commit the database has lost is still applied exactly once."""

import asyncio
from datetime import timedelta

from dbgrains import Grain, StorageUnavailableError
from tests.simulation.state.ledger import Ledger
from tests.support.simulation import on_memory_database


class Sender(Grain):
    async def send(self, text: str) -> None:
        await self.outbox.call_later(timedelta(seconds=3), self.context.grain(Ledger, "x").add, text)


def test_duplicate_job_redoes_its_lost_commit():
    """The activation remembers the commit, and nothing else reveals the loss before the duplicate arrives."""

    async def scenario(cluster, database):
        ledger = cluster.grain(Ledger, "x")
        await ledger.add("a")
        await cluster.grain(Sender, "y").send("b")
        before, seen_at_loss = database.snapshot(), []

        async def fail_over_at_removal(verb):
            if verb == "change reminders" and (seen := await ledger.read()) != ("a", 1):
                database.on_request = None
                seen_at_loss.append(seen)
                database.restart(lose_after=before)
                raise StorageUnavailableError("no answer")

        database.on_request = fail_over_at_removal
        await asyncio.sleep(30)
        await ledger.close()

        assert seen_at_loss == [("ab", 2)]
        assert await ledger.read() == ("ab", 2)

    on_memory_database(scenario, Ledger, Sender)
