"""The bounded list of blocked members."""

from dbgrains.remote.block_list import BLOCKED_MAX, BlockedMember, BlockList


def test_block_list_dedupes_and_evicts_oldest():
    told: list[BlockedMember] = []
    blocked = BlockList(lambda: 5.0, told.append)

    blocked.block("a.1", "first")
    blocked.block("a.1", "second")
    blocked.block("", "nobody")

    assert "a.1" in blocked and "a.2" not in blocked
    assert blocked.blocked_members == (BlockedMember("a.1", "first", 5.0),) == tuple(told)
    assert blocked.reasons == {"a.1": "first"}
    blocked.clear("a.1")
    assert "a.1" not in blocked
    blocked.block("a.1", "again", by="m.1")
    assert blocked.blocked_members == (BlockedMember("a.1", "again", 5.0, "m.1"),)
    for number in range(BLOCKED_MAX):
        blocked.block(f"b.{number}", "many")
    assert "a.1" not in blocked
    assert len(blocked.blocked_members) == BLOCKED_MAX
