"""The checkers of `make proof` detect members that ignore their lease, and violations in constructed histories."""

from pathlib import Path

import pytest

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.long.chaos.accounts import Book
from tests.long.chaos.deployment import Deployment
from tests.long.chaos.history import Judgement, build_porcupine, first_unexplained, histories, is_explained, judge
from tests.long.chaos.judge import Call, lost_updates
from tests.long.chaos.member import DATABASE, now
from tests.long.chaos.page import write_page
from tests.long.chaos.proof import SETTINGS, Run
from tests.long.chaos.proxy import Way
from tests.support.waiting import until


def counted(begun: float, ended: float, token: int, value: int) -> Call:
    return Call(begun, ended, "p1", "ok", value, token, f"m{token}", "one")


def put(begun: float, ended: float, change: str, amount: int, *answer: int, outcome: str = "ok", to: str = "") -> Call:
    changes, balance = answer or (0, 0)
    return Call(begun, ended, "a1", outcome, changes, 1, "m", "one", change, amount, to, balance)


def wrong(calls: list[Call], book: Book | None = None) -> list[str]:
    found = histories(calls, {"a1": book} if book else {}, 100.0)
    return [history.model for history in found if is_explained(history) is False]


def test_stale_activation_is_detected():
    calls = [counted(1, 2, 7, 5), counted(3, 4, 8, 1), counted(5, 6, 7, 6), counted(7, 8, 8, 2)]

    assert wrong(calls) == ["activations"]
    assert wrong([*calls[:2], calls[3]]) == []
    (history,) = histories(calls, {}, 100.0)
    assert first_unexplained(history).ended == 6_000_000


def test_crossing_responses_are_valid():
    assert wrong([counted(1, 9, 7, 5), counted(3, 4, 8, 1)]) == []


def test_only_certain_loss_is_flagged():
    first, unknown = put(1, 2, "x", 5, 1, 5), put(3, 4, "y", 2, outcome="TimeoutError:may_have_run")

    assert wrong([first, unknown], Book(["x"], 5)) == []
    assert wrong([first, unknown], Book(["x", "y"], 7)) == []
    assert wrong([first, unknown, put(5, 6, "z", 1, 2, 6)], Book(["x", "z"], 6)) == []
    assert wrong([first, put(3, 4, "y", 2, 2, 7)], Book(["x"], 5)) == ["account"]


def test_duplicate_or_denied_change_is_detected():
    refused = put(3, 4, "y", 2, outcome="OverloadedError:not_started")

    assert wrong([put(1, 2, "x", 5, 1, 5)], Book(["x", "x"], 10)) == ["account"]
    assert wrong([put(1, 2, "x", 5, 1, 5), refused], Book(["x", "y"], 7)) == ["account"]
    assert wrong([put(1, 2, "x", 5, 1, 5), refused], Book(["x"], 5)) == []


@pytest.mark.parametrize(
    ("calls", "book", "why"),
    [
        (
            [counted(1, 2, 8, 1), counted(3, 4, 7, 6)],
            None,
            "p1 was active twice: m7 (m7) answered 6 under token 7, in red, when m8 (m8) had answered 1 under token 8",
        ),
        ([counted(1, 5, 7, 5), counted(2, 4, 7, 5)], None, "p1 has answered 5 under token 7 twice"),
        (
            [put(1, 2, "x", 5, 1, 5), put(3, 4, "y", 2, 2, 6)],
            Book(["x", "y"], 7),
            "a1: no order of the changes explains the red answer (changes: 2, balance: 6)",
        ),
        (
            [put(1, 2, "x", 5, 1, 5), put(3, 4, "y", 2, 2, 7)],
            Book(["x"], 5),
            "a1: no order of the changes explains what was read in the end (changes: 1, balance: 5)",
        ),
    ],
)
async def test_report_shows_violations(calls: list[Call], book: Book | None, why: str, tmp_path: Path):
    found = histories(calls, {"a1": book} if book else {}, 100.0)
    run = Run(SETTINGS[0], 0.0, 100.0, calls=calls, judgements=await judge(found, None))

    write_page(tmp_path / "page.html", [run], {})

    assert f"<h3>{why}</h3>" in (tmp_path / "page.html").read_text()


def test_long_call_reveals_lost_increment():
    others = [Call(second, second + 0.5, "n1", "ok", second) for second in range(1, 200) if second != 5]

    assert lost_updates(others) == []
    assert lost_updates([*others, Call(10, 200, "n1", "ok", 5)]) == ["n1: 5 was counted after 9 was acknowledged"]


@pytest.mark.multiprocess
@pytest.mark.timeout(480)
@pytest.mark.parametrize("lookup", [DATABASE, "partition"])  # consistent hash has the registration of partition
async def test_both_checkers_detect_missing_lease(lookup: str, tmp_path: Path):
    """Method: a member can't renew its lease, but keeps running its grains.

    Clients with cached locations still call that member. A client that drops its cache finds new activations on the
    other members. It calls 20 stateless grains, so the chance that none of them is on that member is one in a million.
    """
    porcupine = build_porcupine()

    async def judged() -> list[Judgement]:
        await deployment.quiet(0.5)  # the proxies need this process
        return await judge(histories(deployment.calls(), {}, now()), porcupine)

    async def is_found() -> bool:
        done.judgements = await judged()
        return not done.is_right

    async with EmbeddedRedis() as server:
        deployment = Deployment(
            server.url, redis_ports=[server.port], lookup=lookup, identities=60, nodes=("a", "b"), anywhere=True,
            unfenced="a",
        )  # fmt: skip
        deployment.pause_s *= 2
        async with deployment:
            done = Run(SETTINGS[0], now())
            before = await judged()
            deployment.redis["a"].set(Way.CUT)
            await until(is_found, timeout=60)
            done.calls, done.ended = deployment.calls(), now()

    write_page(tmp_path / "page.html", [done], {"seed": "1"})
    found = [judgement for judgement in done.judgements if judgement.is_wrong]
    assert not any(judgement.is_wrong for judgement in before)
    assert all(judgement.ours is False for judgement in found)
    assert porcupine is None or all(judgement.porcupine is False for judgement in found)
    assert f"{found[0].history.identity} was active twice" in (tmp_path / "page.html").read_text()
