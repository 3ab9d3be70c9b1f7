"""A member refuses to host workflows if a private API of Python behaves differently."""

import sys

import pytest

from dbgrains import Cluster, ConfigError
from dbgrains.workflows import cpython
from dbgrains.workflows.cleanup import depths_in
from dbgrains.workflows.probe import failed_probes
from tests.unit.workflows.shop import Account, Order


@pytest.fixture(autouse=True)
def _probe_again():
    failed_probes.cache_clear()
    yield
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
        ("is_called_by_as_completed", False, "as_completed"),
        *([("is_old_wait_for", False, "wait_for")] if sys.version_info < (3, 12) else []),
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
