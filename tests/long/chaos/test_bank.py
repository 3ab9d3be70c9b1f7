"""In the simulator, the bank passes its audit, and each check fails without the mechanism that it guards."""

import asyncio
import gc
from functools import partial
from unittest.mock import patch

import pytest

from dbgrains import Reminders, StorageUnavailableError, WorkflowRun
from dbgrains.pubsub.message_log import MemoryMessageLog
from dbgrains.pubsub.publishing.stored_publish import StoredPublisher
from dbgrains.state.across.coordinator import AcrossTransaction
from dbgrains.state.deletion import forgetting
from dbgrains.state.group_commit.transactions import GroupTransaction
from dbgrains.state.receipts.keyed_call import KeyReceipt
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.long.chaos import bank

STAGE = Stage(kinds=lambda _: bank.kinds(), extensions=lambda _: [Reminders(), bank.topics()])


async def scenario(sim):
    """A member crashes before it has recorded which jobs and messages it delivered, and before a group's write."""
    stuck_groups = []

    async def never_commit(group):
        stuck_groups.append(group)
        await asyncio.Event().wait()

    sim.add_member = partial(sim.add_member, offset_s=0)  # `outbox.publish` needs clocks that agree
    await sim.open_database()
    member, client = await sim.add_member("one"), await sim.add_client("client")
    customers = bank.Customers(client.cluster, sim.random("customers"), pause_s=0.3)
    load = client.spawn(customers.run())
    await sim.sleep(1)
    sim.link("one").losing = {"change reminders"}
    with patch.object(MemoryMessageLog, "move", lambda *_: asyncio.Event().wait()):
        await sim.sleep(1)
        with patch.object(GroupTransaction, "_commit", never_commit):
            await sim.until(lambda: stuck_groups)
            await sim.sleep(0.1)
            member.crash()
    sim.link("one").heal()
    customers.close()
    await sim.add_member("two")
    await sim.until(load.done)
    load.result()
    return await client.process.run(customers.check(timeout_s=10))


def failed_checks():
    with quiet():
        violations = Simulation(STAGE, seed=0).run(scenario)
        gc.collect()  # unwinds the runs of the crashed member
    return {violation.partition(":")[0] for violation in violations}


def test_bank_survives_crash():
    assert failed_checks() == set()


async def do_nothing(*_, **__):
    pass


async def publish_without_a_key(*arguments, publish=StoredPublisher.publish, **options):
    await publish(*arguments, **options | {"headers": {}, "search_s": None})


async def forget_with_keys(grain, forget=forgetting.forget, **_):
    await forget(grain, keeps_keys=False)


async def commit_first_part(transaction, parts, request=AcrossTransaction._request):
    return await request(transaction, parts[:1])


ABLATIONS = {
    "storing mutated map entries": (
        "state.commit.tracked_objects.TrackedEntries.prepare_commit",
        lambda _: None,
        {"key not applied once", "transfer not applied once"},
    ),
    "stored keys": (
        "state.receipts.keyed_call.KeyReceipt.find",
        do_nothing,
        {"key not applied once", "money not conserved"},
    ),
    "stored rejections": (
        "state.receipts.keyed_call.is_rejection",
        lambda _: False,
        {"key not answered once"},
    ),
    "keys that outlive their grain": (
        "state.deletion.forgetting.forget",
        forget_with_keys,
        {"key not answered once", "voucher not applied once"},
    ),
    "erasure of answers": (
        "state.receipts.key_sweep.erased_unless_marked",
        lambda entry, _: entry,
        {"answer not erased"},
    ),
    "deduplication of jobs": (
        "state.receipts.exactly_once.is_called_by_queue",
        lambda *_: False,
        {"transfer not applied once"},
    ),
    "holding replies until a shared write": (
        "state.group_commit.transactions.CallTransaction._wait_for_write",
        do_nothing,
        {"gift lost"},
    ),
    "one commit across grains": (
        "state.across.coordinator.AcrossTransaction._request",
        commit_first_part,
        {"audit saw another total", "payment halved or doubled"},
    ),
    "compensation": ("WorkflowRun.cancel", WorkflowRun.terminate, {"saga neither completed nor compensated"}),
    "signals": ("WorkflowRun.signal", do_nothing, {"saga not finished"}),
    "publish jobs": ("pubsub.topics.StoredPublisher.publish", do_nothing, {"missing in the ledger"}),
    "deduplication of publishes": (
        "pubsub.topics.StoredPublisher.publish",
        publish_without_a_key,
        {"surplus in the ledger"},
    ),
    "deduplication of messages": (
        "state.receipts.message_dedup.MessageReceipt.find",
        do_nothing,
        {"surplus in the ledger"},
    ),
}


@pytest.mark.parametrize("mechanism", ABLATIONS)
def test_audit_fails_without_mechanism(mechanism, monkeypatch):
    target, replacement, expected = ABLATIONS[mechanism]
    monkeypatch.setattr(f"dbgrains.{target}", replacement)

    assert failed_checks() >= expected


def test_audit_fails_on_unretryable_outage(monkeypatch):
    find, outages = KeyReceipt.find, [StorageUnavailableError("the database is down")] * 5

    async def find_after_an_outage(call):
        if outages:
            raise outages.pop()
        return await find(call)

    monkeypatch.setattr(KeyReceipt, "find", find_after_an_outage)
    monkeypatch.setattr("dbgrains.core.activation.methods.failures.has_effects", lambda _: True)

    assert "fault reported as final" in failed_checks()
