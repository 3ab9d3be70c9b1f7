"""The previous release serves a grain that this one has deleted: it applies no duplicate, and keeps what it saves."""

import pytest

from dbgrains import GrainError
from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.extensions.versioning import forgetful_member
from tests.multiprocess.extensions.versioning.forgetful_member import Notebook, notebooks
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.released.packages import PREVIOUS, environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.gate, pytest.mark.timeout(300)]

KEYS = [str(number) for number in range(600)]


def notebook(cluster, key=None):
    return cluster.grain(Notebook, "ada", idempotency_key=key)


@pytest.mark.parametrize("database", DATABASES)
async def test_rollback_after_deletion(tmp_path, monkeypatch, database):
    # The second deletion leaves its sweep unfinished, so the last key has a mark.
    monkeypatch.setattr("dbgrains.state.receipts.key_sweep.SWEEP_PAGE", 32)
    monkeypatch.setattr("dbgrains.state.receipts.key_sweep.ERASURE_PAUSE_MS", 3_600_000)
    previous = environment_of(unpack(PREVIOUS, tmp_path))
    with server_url(database) as url:
        async with notebooks(database, url, kinds=[Notebook]) as member:
            await member.grain(Notebook, "bob", idempotency_key="a").write("old")
            await member.grain(Notebook, "bob", idempotency_key="b").discard()
            for keys in (KEYS[:20], KEYS[20:]):
                for key in keys:
                    await notebook(member, key).write("old")
                await notebook(member).discard()
            await notebook(member, "marked").write("new")

        old = await MemberProcess.start(
            forgetful_member.__name__, database, url, environment=previous, ready_timeout_s=120
        )
        async with old, notebooks(database, url, client=True) as client:
            with pytest.raises(GrainError):
                await client.grain(Notebook, "bob", idempotency_key="a").write("old")
            assert await client.grain(Notebook, "bob", idempotency_key="c").write("new") == 1
            await client.grain(Notebook, "bob", idempotency_key="b").discard()
            assert await notebook(client, "marked").write("new") == 1
            assert await old.terminate() == 0

        async with notebooks(database, url, kinds=[Notebook]) as member:
            assert [await one.read() async for one in member.find(Notebook)] == [["new"], ["new"]]
