"""Finding the grain that other stuck grains are waiting for."""

from random import Random

from dbgrains.management.client.bottlenecks import Bottleneck, find_bottlenecks
from dbgrains.management.member.messages import AwaitedRow, TurnRow


def turn(name: str, runs_for_s: float, awaits: str = "", waiting: int = 0) -> TurnRow:
    """A turn such as `order/7.pay`, which waits for another one."""

    def split(name: str) -> tuple[str, str, str]:
        grain, _, method = name.partition(".")
        kind, _, identity = grain.partition("/")
        return kind, identity, method

    return TurnRow(*split(name), runs_for_s, waiting, AwaitedRow(*split(awaits)) if awaits else None)


def summary(one: Bottleneck) -> tuple[str, int, str]:
    victim = "" if one.victim is None else f"{one.victim.kind}/{one.victim.identity}"
    return f"{one.kind}/{one.identity}.{one.method}", one.waiting, victim


def test_waiters_of_one_grain_are_grouped(seed: int):
    turns = [
        turn("bank/nordea.charge", 0.4, waiting=9),
        turn("till/1.pay", 7.0, "bank/nordea.charge"),
        turn("order/1.pay", 8.0, "till/1.pay"),
        turn("order/2.pay", 6.0, "bank/nordea.charge"),
        turn("mail/1.send", 20.0),
    ]
    Random(seed).shuffle(turns)

    found = find_bottlenecks(turns, {})

    assert [summary(one) for one in found] == [("mail/1.send", 0, ""), ("bank/nordea.charge", 9, "order/1")]


def test_unreported_grain_can_be_bottleneck():
    [found] = find_bottlenecks([turn("order/1.pay", 8.0, "bank/nordea.charge")], {})

    assert (summary(found), found.runs_for_s) == (("bank/nordea.", 1, "order/1"), None)


def test_long_queue_of_short_turns_is_long_wait():
    quick, slow = turn("cart/1.add", 0.001, waiting=500), turn("bank/1.charge", 0.01, waiting=500)

    found = find_bottlenecks([quick, slow], {("cart", "add"): 0.001, ("bank", "charge"): 1.0})

    assert [round(one.longest_s, 1) for one in found] == [500.0, 0.5]


def test_order_is_stable_under_age_jitter():
    def look(early_s: float, late_s: float) -> list[tuple[str, int, str]]:
        waiting = [turn("order/1.pay", early_s, "bank/1.charge"), turn("order/2.pay", late_s, "bank/1.charge")]
        return [
            summary(one) for one in find_bottlenecks([turn("a/1.go", early_s), turn("b/1.go", late_s), *waiting], {})
        ]

    assert look(60.01, 60.02) == look(60.02, 60.01)


def test_deadlock_is_one_bottleneck():
    turns = [turn("a/1.go", 9.0, "b/1.go"), turn("b/1.go", 8.0, "a/1.back"), turn("c/1.go", 7.0, "b/1.go")]

    [found] = find_bottlenecks(turns, {})

    assert (found.ring, found.kind, found.waiting) == (["a/1", "b/1"], "a", 2)


def test_wait_chain_follows_callback():
    turns = [
        turn("order/1.pay", 9.0, "till/1.charge"),
        turn("till/1.charge", 8.0, "order/1.sum"),
        turn("order/1.sum", 7.0),  # runs concurrently with `pay`
    ]

    [found] = find_bottlenecks(turns, {})

    assert (found.method, found.ring) == ("sum", [])
