"""The Lua scripts of the membership list under data loss and clock jumps, on fakeredis."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import fakeredis
import pytest
from fakeredis import _commands
from fakeredis._commands import Signature
from fakeredis._socket import FakeSocket
from fakeredis.commands_mixins import server_mixin

from dbgrains.backends.redis.client.script import load_scripts
from dbgrains.config import LeaseConfig
from tests.released.packages import unpack
from tests.support.lua import require_lua

pytestmark = pytest.mark.slow

SCRIPTS = Path(__file__).parents[4] / "dbgrains/backends/redis/lua/membership"
LEASE = LeaseConfig()
KEYS = ["{dg:shop:members}:M", "{dg:shop:members}:R"]
BEGAN_S = 1_800_000_000.0

scripts_of = cache(load_scripts)


@dataclass
class Answer:
    code: str
    generation: str
    number: int = 0
    members: str = ""
    largest_before: int = 0


@dataclass
class Server:
    """A Redis that has a clock and an identity of its own, and the members that renew there."""

    redis: fakeredis.FakeRedis
    now: float = BEGAN_S
    process: int = 1
    folder: Path = SCRIPTS
    data: str = "{}"
    known: dict[str, tuple[str, int]] = field(default_factory=dict)
    """Generation and number of the last list that each member has had."""

    def info(self, section: str) -> bytes:
        if section == "server":
            return f"run_id:{self.process:040}\r\n".encode()
        return f"master_replid:{self.process:040}\r\nmaster_replid2:{0:040}\r\n".encode()

    def renew(self, member: str, *, uses_views: bool = True, lease: LeaseConfig = LEASE, against: str = "") -> Answer:
        generation, seen = self.known.get(member, ("", 0))
        times = [round(seconds * 1_000_000) for seconds in (lease.ttl_s, lease.gap_s, lease.quarantine_s)]
        arguments = (member, times[0], generation, f"{member}:1", self.data, "", int(uses_views), against)
        code, generation, *rest = self._run("beat", KEYS, *arguments, *times[1:], seen)
        if code != "OK":
            return Answer(code, generation)
        self.known[member] = (generation, max(seen, int(rest[0])))
        largest_before, *rows = rest[1:] if self.folder == SCRIPTS else [0, *rest[1:]]
        return Answer(code, generation, int(rest[0]), "".join(sorted(rows[::2])), int(largest_before))

    def look(self) -> Answer:
        """What a client is told."""
        times = [round(seconds * 1_000_000) for seconds in (LEASE.ttl_s, LEASE.gap_s)]
        code, generation, number, *rows = self._run("list", KEYS, *times, 0)
        return Answer(code, generation, int(number), "".join(sorted(rows[::2])))

    def leave(self, member: str) -> None:
        keys = KEYS if self.folder == SCRIPTS else KEYS[1:]
        assert self._run("leave", keys, member) == 1
        del self.known[member]

    def pass_time(self, seconds: float, renewing: str = "") -> list[Answer]:
        """Let time pass while these members renew, and return their answers."""
        answers = []
        for _ in range(round(seconds / 0.5)):
            self.now += 0.5
            answers += [self.renew(member) for member in renewing]
        return answers

    def picture(self) -> dict[str, dict[bytes, bytes]]:
        return {key: self.redis.hgetall(key) for key in KEYS}

    def load(self, picture: dict[str, dict[bytes, bytes]]) -> None:
        self.redis.delete(*KEYS)
        for key, fields in picture.items():
            if fields:
                self.redis.hset(key, mapping=fields)

    def _run(self, script: str, keys: list[str], *arguments: object) -> object:
        answer = self.redis.eval(scripts_of(self.folder)[script].text, len(keys), *keys, *arguments)
        return [each.decode() for each in answer] if isinstance(answer, list) else answer


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Server:
    require_lua()
    server = Server(fakeredis.FakeRedis(server=fakeredis.FakeServer()))
    monkeypatch.setattr(server_mixin, "time", SimpleNamespace(time=lambda: server.now))
    monkeypatch.setitem(_commands.SUPPORTED_COMMANDS, "info", Signature("info", "info", (bytes,)))
    monkeypatch.setattr(FakeSocket, "info", lambda _, section: server.info(section.decode()), raising=False)
    return server


def first_release_scripts(folder: Path) -> Path:
    """Copy the scripts of 0.1.0, and spell their directives as today's loader expects."""
    for script in (unpack("0.1.0", folder) / "dbgrains/providers/redis_scripts").glob("*.lua"):
        (folder / script.name).write_text(script.read_text().replace("-- include ", "-- @include "))
    return folder


def opened(server: Server, members: str) -> Answer:
    """Register these members, and return the membership list once it is numbered, after the quarantine."""
    for member in members:
        server.renew(member)
    return server.pass_time(LEASE.quarantine_s + 1, members)[-1]


def test_new_list_is_numbered_after_quarantine(server: Server):
    first = server.renew("a")
    server.pass_time(LEASE.quarantine_s - 0.5, "a")
    before = server.renew("a")

    server.pass_time(0.5)

    assert (first.number, before.number) == (0, 0)
    assert server.renew("a").number >= (BEGAN_S + LEASE.quarantine_s) * 1000


def restart_from_an_older_picture(server: Server, older: dict[str, dict[bytes, bytes]]) -> None:
    server.process += 1
    server.load(older)


def restore_an_older_picture(server: Server, older: dict[str, dict[bytes, bytes]]) -> None:
    server.load(older)


def delete_everything(server: Server, older: dict[str, dict[bytes, bytes]]) -> None:
    server.redis.flushall()


def delete_the_rows(server: Server, older: dict[str, dict[bytes, bytes]]) -> None:
    server.redis.delete(KEYS[1])


def delete_the_history(server: Server, older: dict[str, dict[bytes, bytes]]) -> None:
    server.redis.delete(KEYS[0])


def begin_anew_with_a_slower_clock(server: Server, older: dict[str, dict[bytes, bytes]]) -> None:
    server.process += 1
    server.redis.flushall()
    server.now -= 3600


def restart_with_a_slower_clock(server: Server, older: dict[str, dict[bytes, bytes]]) -> None:
    server.process += 1
    server.now -= 3600


LOSSES = [
    restart_from_an_older_picture,
    restore_an_older_picture,
    delete_everything,
    delete_the_rows,
    delete_the_history,
    begin_anew_with_a_slower_clock,
    restart_with_a_slower_clock,
]


@pytest.mark.parametrize("lose", LOSSES, ids=lambda lose: lose.__name__)
def test_numbering_waits_for_members_after_data_loss(
    server: Server, lose: Callable[[Server, dict[str, dict[bytes, bytes]]], None]
):
    opened(server, "ab")
    older = server.picture()
    before = opened(server, "abcd")

    lose(server, older)
    first = server.renew("d")
    closed = server.pass_time(LEASE.quarantine_s - 0.5, "dcba")
    after = server.pass_time(1.5, "abcd")[-1]

    assert {answer.code for answer in (first, *closed)} == {"OK"}
    assert {answer.number for answer in (first, *closed)} == {0}
    assert after.members == before.members == "abcd"
    assert after.number > before.number
    assert after.largest_before == before.number


def test_failover_never_reuses_list_number(server: Server):
    opened(server, "ab")
    server.now -= 3600  # from now on numbers grow by one
    opened(server, "ab")
    older = server.picture()
    server.renew("c")
    before = server.renew("b")

    restart_from_an_older_picture(server, older)
    after = opened(server, "ab")

    assert (before.members, after.members) == ("abc", "ab")
    assert after.number > before.number


def test_first_members_of_recreated_list_cannot_outvote(server: Server):
    opened(server, "abcde")
    server.load({})

    server.renew("b")
    server.renew("a", against="b\nc\nd\ne")

    assert server.renew("b").code == "OK"


def test_readers_detect_restart(server: Server):
    opened(server, "ab")
    assert server.look().number > 0

    server.process += 1

    assert server.look().number == 0


@pytest.mark.parametrize("step_s", [LEASE.gap_s - 0.5, LEASE.gap_s, 2.0, 6.0, 3600.0])
def test_forward_clock_jump_keeps_valid_registrations(server: Server, step_s: float):
    opened(server, "abc")
    server.pass_time(LEASE.ttl_s - LEASE.margin_s - 0.75, "ab")  # c has no connection
    server.now += step_s

    answers = server.pass_time(0.5, "ab")

    assert {answer.members for answer in answers} == {"abc"}


@pytest.mark.parametrize("pause_s", [0.75, LEASE.gap_s + 0.1, 2.0])
def test_dead_member_is_removed_despite_slow_renewals(server: Server, pause_s: float):
    opened(server, "ab")

    for _ in range(round(2 * LEASE.ttl_s / pause_s)):
        server.now += pause_s
        answer = server.renew("b")

    assert answer.members == "b"


@pytest.mark.parametrize("silence_s", [LEASE.gap_s + 0.5, LEASE.quarantine_s + 4, 3600.0])
def test_quarantine_excludes_silence(server: Server, silence_s: float):
    opened(server, "ab")
    server.process += 1
    server.renew("a")

    server.now += silence_s
    during = server.pass_time(LEASE.quarantine_s - LEASE.gap_s - 0.5, "ab")
    after = server.pass_time(1.0, "ab")

    assert {answer.number for answer in during} == {0}
    assert after[-1].number > 0


@pytest.mark.parametrize("comes_after_s", [0.0, 1.0, 4.0])
def test_joiner_cannot_shorten_quarantine(server: Server, comes_after_s: float):
    opened(server, "ab")
    server.process += 1

    before = server.pass_time(comes_after_s, "ab")
    server.renew("z", lease=LeaseConfig.fast())
    closed = server.pass_time(LEASE.quarantine_s - comes_after_s - 0.5, "ab")
    after = server.pass_time(1.5, "ab")

    assert {answer.number for answer in (*before, *closed)} == {0}
    assert after[-1].number > 0


@pytest.mark.parametrize("away_s", [2.0, LEASE.ttl_s + 0.3, 60.0])
def test_joiner_settings_evict_no_member_after_outage(server: Server, away_s: float):
    before = opened(server, "abc")
    server.now += away_s

    server.renew("z", lease=LeaseConfig.failover())

    assert {server.renew(member).code for member in "abc"} == {"OK"}
    assert server.renew("a").members == f"{before.members}z"


def test_joiner_cannot_extend_quarantine_after_restart(
    server: Server,
):
    opened(server, "abc")
    server.process += 1

    server.renew("z", lease=LeaseConfig.failover())
    closed = server.pass_time(LEASE.quarantine_s - 0.5, "abc")
    after = server.pass_time(1.0, "abc")

    assert {answer.number for answer in closed} == {0}
    assert after[-1].number > 0


def test_backward_clock_jump_keeps_ttl_limit(server: Server):
    opened(server, "abc")
    server.now += 3600
    before = server.pass_time(0.5, "abc")[-1]
    server.now -= 60
    server.renew("a")

    after = server.pass_time(LEASE.ttl_s, "ab")[-1]

    assert after.members == "ab"
    assert after.number > before.number


def test_backward_clock_jump_revives_no_member(server: Server):
    opened(server, "ab")
    server.pass_time(LEASE.ttl_s + 1, "b")

    server.now -= 3

    assert server.renew("b").members == "b"
    assert server.renew("a").code == "LOST"


def test_individually_removed_member_is_lost(server: Server):
    opened(server, "ab")
    server.redis.hdel(KEYS[1], "a")

    assert server.renew("a").code == "LOST"
    assert server.renew("b").members == "b"


@pytest.mark.parametrize("leaving", ["", "c"])
def test_deleted_host_row_starts_quarantine(server: Server, leaving: str):
    server.data = '{"kinds":["cart"]}'
    before = opened(server, "abc")

    server.redis.hdel(KEYS[1], "a")
    for member in leaving:
        server.leave(member)

    assert server.look().number == 0
    assert {answer.number for answer in server.pass_time(LEASE.quarantine_s, "b")} == {0}
    assert server.renew("a").code == "LOST"
    assert server.pass_time(1, "b")[-1].number > before.number


def test_leave_or_expiry_starts_no_quarantine(server: Server):
    server.data = '{"kinds":["cart"]}'
    opened(server, "abc")

    server.leave("a")

    assert all(answer.number for answer in server.pass_time(11 * LEASE.ttl_s + 1, "b"))


def test_no_wait_after_last_member_leaves(server: Server):
    before = opened(server, "a")
    server.leave("a")

    assert server.renew("b").number > before.number


def test_no_wait_after_last_member_crashes(server: Server):
    before = opened(server, "ab")
    server.pass_time(LEASE.ttl_s + 1, "b")
    server.leave("b")
    lost = server.renew("a")

    assert lost.code == "LOST"
    assert server.renew("c").number > before.number


def test_first_release_list_keeps_its_number(server: Server, tmp_path: Path):
    server.folder = first_release_scripts(tmp_path)
    before = opened(server, "ab")

    server.folder = SCRIPTS

    assert server.renew("a").number == before.number
    assert server.renew("c").number > before.number


def test_no_wait_after_sole_first_release_member(server: Server, tmp_path: Path):
    server.folder = first_release_scripts(tmp_path)
    before = opened(server, "a")
    server.leave("a")

    server.folder = SCRIPTS

    assert server.renew("b").number > before.number
