"""Identity storage conformance: fencing of state writes. `state_store` tests the stored contents."""

import pytest

from dbgrains.interfaces.capabilities import flag_of
from dbgrains.interfaces.state_store import UNNAMED, Write
from dbgrains.lookups.db.storage import ReassertCode, SaveCode, ValueStorage
from dbgrains.testing.conformance.storage_scene import LONG_S, Node, Rules, Scene, patiently


class StateRules(Rules):
    """Tests that only the owner of a record can write the grain's state."""

    async def test_a_writer_that_lost_its_record_is_fenced(self, scene: Scene) -> None:
        a, b = await scene.node("a"), await scene.node("b")
        old = await a.own("k/a")
        await a.save("k/a", old, 0, b"a")
        await scene.lapse(a)
        token = await b.own("k/a")

        assert await _write_with_stale_token(a, old, 1) == (SaveCode.FENCED, "b")

        assert await b.save("k/a", token, 1, b"b") == (SaveCode.OK, 2)
        assert await _write_with_stale_token(a, old, 2) == (SaveCode.FENCED, "b")
        assert await _stored(b) == b"b"

    async def test_an_old_record_that_was_restored_does_not_write_over_a_newer_owner(self, scene: Scene) -> None:
        if not scene.factory.can_restart:
            pytest.skip("this database cannot be restarted here")
        a, b = await scene.node("a"), await scene.node("b")
        old = await a.own("k/a")
        await a.storage.release(0, "a", [("k/a", old)])
        new = await b.own("k/a")
        await b.save("k/a", new, 0, b"new")
        await b.storage.release(0, "b", [("k/a", new)])
        await scene.factory.restart()
        late = await scene.node("a", quarantine_s=LONG_S, joined=False)
        await patiently(late.renew)
        assert await late.reassert(("k/a", old), restore=True) == [ReassertCode.RESTORED]

        assert await _write_with_stale_token(late, old, 1) == (SaveCode.FENCED, "")

        assert await _stored(b) == b"new"

    async def test_nobody_writes_without_a_record(self, scene: Scene) -> None:
        a = await scene.node("a")
        token = await a.own("k/a")
        await a.storage.release(0, "a", [("k/a", token)])

        assert await _write_with_stale_token(a, token, 0) == (SaveCode.FENCED, "")

    async def test_only_the_last_write_of_a_released_record_deletes_without_a_member(self, scene: Scene) -> None:
        a = await scene.node("a")
        if not flag_of(a.storage, "_forgets_inactive_grains"):
            pytest.skip("only activations can delete grains")
        token = await a.own("k/a")
        await a.save("k/a", token, 0, b"a")
        assert await _write_without_member(a, token, 1) is SaveCode.FENCED  # it is still active
        await a.storage.release(0, "a", [("k/a", token)])

        assert await _write_without_member(a, token - 1, 1) is SaveCode.FENCED
        assert await _write_without_member(a, token + 1, 1) is SaveCode.FENCED
        assert await _write_without_member(a, token, 2) is SaveCode.CONFLICT
        assert await _write_without_member(a, token, 1, forgets=False) is SaveCode.FENCED
        assert await _stored(a) == b"a"
        assert await _write_without_member(a, token, 1) is SaveCode.OK

        assert await _stored(a) is None
        assert list(await a.storage.lookup(0, ["k/a"])) == [None]
        assert await _write_with_stale_token(a, token, 0) == (SaveCode.FENCED, "")

    async def test_a_repeated_deletion_without_a_member_spares_the_next_state(self, scene: Scene) -> None:
        a = await scene.node("a")
        if not flag_of(a.storage, "_forgets_inactive_grains"):
            pytest.skip("only activations can delete grains")
        old = await a.own("k/a")
        await a.save("k/a", old, 0, b"old")
        await a.storage.release(0, "a", [("k/a", old)])
        assert await _write_without_member(a, old, 1) is SaveCode.OK
        new = await a.own("k/a")
        await a.save("k/a", new, 0, b"new")
        await a.storage.release(0, "a", [("k/a", new)])

        assert await _write_without_member(a, old, 1) is SaveCode.FENCED

        assert await _stored(a) == b"new"


async def _write_without_member(node: Node, token: int, version: int, *, forgets: bool = True) -> SaveCode:
    assert isinstance(node.storage, ValueStorage)
    return (await node.storage.write(0, "k/a", "", token, version, Write(forgets=forgets))).code


async def _write_with_stale_token(node: Node, token: int, version: int) -> tuple[SaveCode, str]:
    assert isinstance(node.storage, ValueStorage)
    reply = await node.storage.write(0, "k/a", node.name, token, version, Write({UNNAMED: b"late"}))
    return reply.code, reply.owner


async def _stored(node: Node) -> bytes | None:
    assert isinstance(node.storage, ValueStorage)
    return (await node.storage.open(0, "k/a")).values.get(UNNAMED)
