"""Routing strategies: how they choose. `test_routers` tests routers in a system."""

from collections import Counter
from dataclasses import dataclass
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.actor.pid import PID
from dbgrains.actor.router.strategies import Broadcast, ConsistentHash, HashKey, RandomChoice, RoundRobin, Routees
from dbgrains.errors import MessageError, Outcome

RANDOM = Random(1)


def pids(count: int) -> list[PID]:
    return [PID("local", f"worker-{i}") for i in range(count)]


@dataclass
class Order:
    user: HashKey

    def hash_by(self) -> HashKey:
        return self.user


def test_broadcast_selects_all() -> None:
    routees = Routees(pids(3))

    assert Broadcast().choose("x", routees, 0, RANDOM) is routees


def test_round_robin_cycles() -> None:
    routees = Routees(pids(3))

    chosen = [RoundRobin().choose("x", routees, count, RANDOM) for count in range(6)]

    assert chosen == pids(3) * 2


def test_random_covers_all_and_is_seeded() -> None:
    routees = Routees(pids(5))

    first, second = (
        [RandomChoice().choose("x", routees, 0, random) for _ in range(500)] for random in (Random(7), Random(7))
    )

    assert first == second
    assert set(first) == set(pids(5))


def test_equivalent_keys_share_routee() -> None:
    routees, strategy = Routees(pids(7)), ConsistentHash()

    chosen = {strategy.choose(Order(key), routees, count, RANDOM) for count, key in enumerate([42, "42", b"42"])}

    assert len(chosen) == 1


def test_key_function_overrides_message_key() -> None:
    routees = Routees(pids(50))
    strategy = ConsistentHash(key=lambda message: message.get("user") if isinstance(message, dict) else None)

    assert strategy.choose({"user": "ann"}, routees, 0, RANDOM) == routees.owner_of("ann")
    assert strategy.choose(Order("bob"), routees, 0, RANDOM) == routees.owner_of("bob")


def test_hash_is_stable_across_processes() -> None:
    routees = Routees(pids(4))

    owners = [routees.owner_of(key) for key in "abcdef"]

    assert owners == [PID("local", f"worker-{n}") for n in [2, 1, 3, 2, 0, 2]]


@pytest.mark.slow
def test_keys_spread_over_routees() -> None:
    routees = Routees(pids(8))

    shares = Counter(routees.owner_of(f"user-{i}") for i in range(8_000))

    assert len(shares) == 8
    assert all(600 < share < 1_450 for share in shares.values())


@pytest.mark.slow
@given(st.integers(1, 12), st.data())
def test_routee_change_moves_only_its_keys(count: int, data: st.DataObject) -> None:
    larger = Routees(data.draw(st.permutations(pids(count + 1))))
    changed = data.draw(st.sampled_from(larger.pids))
    smaller = larger.without(changed)

    for i in range(100):
        before, after = larger.owner_of(str(i)), smaller.owner_of(str(i))
        assert after == before or before == changed


@pytest.mark.parametrize(
    ("strategy", "message", "why"),
    [
        (ConsistentHash(), "text", "has no hash_by"),
        (ConsistentHash(), Order(None), "has no hash_by"),  # type: ignore[arg-type]
        (ConsistentHash(), Order(1.5), "a float as key"),  # type: ignore[arg-type]
        (ConsistentHash(key=lambda message: {}["x"]), "text", "KeyError"),
    ],
)
def test_unusable_key_is_rejected_as_unstarted(strategy: ConsistentHash, message: object, why: str) -> None:
    with pytest.raises(MessageError, match=why) as caught:
        strategy.choose(message, Routees(pids(2)), 0, RANDOM)

    assert caught.value.outcome is Outcome.NOT_STARTED


def test_routee_set_is_value_without_duplicates() -> None:
    a, b, c = pids(3)
    routees = Routees([a, b, a])

    assert routees.pids == (a, b)
    assert routees.with_added(b) is routees
    assert routees.with_added(c).pids == (a, b, c)
    assert routees.without(a).pids == (b,)
    assert routees.without(c) is routees
    assert Routees().owner_of("x") is None
