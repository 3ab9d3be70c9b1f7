"""A member refuses to host workflows if a private API of Python behaves differently."""

import asyncio

import pytest

from dbgrains import Cluster, ConfigError, Grain, workflow
from dbgrains.workflows.replay import cpython, legacy_cleanup
from dbgrains.workflows.replay.cleanup import depths_in
from dbgrains.workflows.replay.probe import failed_probes
from tests.unit.workflows.shop import Account, Order


@pytest.fixture(autouse=True)
def _probe_again():
    failed_probes.cache_clear()
    yield
    legacy_cleanup._awaits_in_finally.cache_clear()
    depths_in.cache_clear()
    failed_probes.cache_clear()


@pytest.mark.parametrize(
    ("function", "finds", "subject"),
    [
        ("task_frames", (), "finally"),
        ("exception_handlers", {}, "finally"),
        ("awaited_by", None, "gather"),
        ("gather_of", None, "gather"),
        ("branches_of", (), "gather"),
        ("is_cancel_requested", False, "gather"),
        ("withdraw_cancel_request", None, "gather"),
        ("task_group_in", None, "TaskGroup"),
        ("tasks_of", (), "TaskGroup"),
        ("timeout_in", None, "timeout"),
        ("timeout_of", None, "timeout"),
    ],
)
async def test_changed_internal_fails_start(function, finds, subject, monkeypatch):
    monkeypatch.setattr(cpython, function, lambda *_: finds)
    depths_in.cache_clear()

    with pytest.raises(ConfigError, match=f"cannot host workflows on .*`{subject}`.*Upgrade dbgrains"):
        async with Cluster("shop", kinds=[Account, Order]):
            pass


async def test_member_without_workflows_starts(monkeypatch):
    monkeypatch.setattr(cpython, "gather_of", lambda _: None)

    async with Cluster("shop", kinds=[Account]) as cluster:
        assert await cluster.grain(Account, "ada").get() == 1000


async def call_through_wrapper(function):
    try:
        return await function()
    except KeyError:
        raise LookupError from None


# Like a profiler's generated wrapper: the exception table covers the `try`, but not the `except` block.
table = call_through_wrapper.__code__.co_exceptiontable
second_entry = next(index for index in range(1, len(table)) if table[index] & 0x80)
call_through_wrapper.__code__ = call_through_wrapper.__code__.replace(co_exceptiontable=table[:second_entry])


async def ship() -> str:
    return "shipped"


class Parcel(Grain):
    @workflow
    async def send(self) -> str:
        return await call_through_wrapper(lambda: workflow.step("ship", ship))


async def test_workflow_runs_under_profiler(monkeypatch):
    plain = asyncio.as_completed
    monkeypatch.setattr(asyncio, "as_completed", lambda items: plain([asyncio.ensure_future(one) for one in items]))

    async with Cluster("shop", kinds=[Parcel]) as cluster:
        assert await cluster.grain(Parcel, "1").send() == "shipped"
