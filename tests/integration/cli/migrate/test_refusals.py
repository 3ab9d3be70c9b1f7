"""A member does not start with code that would lose stored values, until that is fixed or accepted."""

import enum
from dataclasses import make_dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple
from uuid import uuid4

import msgspec
import pytest

from dbgrains import ActivationFailedError, ConfigError, State, StateList, StateMap
from dbgrains.core.cluster.internals import internals
from dbgrains.migration import running_schemas, start_check
from tests.support.migration import found, grain_with, inside
from tests.support.parameters import thorough_after_first
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)


def data_with(**defaults):
    return make_dataclass("Data", [(name, type(default), default) for name, default in defaults.items()], frozen=True)


def account(kind="account", **states):
    return grain_with(kind, owner=State(str, default=""), **states)


def with_credits(default):
    return account(credits=State(type(default), default=default))


async def store(site, cls):
    async with site.running(cls) as cluster:
        await inside(cluster, cls, "a", lambda grain: grain.owner.save("Ada"))


async def read(site, cls, name):
    async with site.running(cls) as cluster:
        return await inside(cluster, cls, "a", lambda grain: getattr(grain, name).value)


LOSSES = {
    "renamed state": lambda: ({"balance": State(int)}, {"credits": State(int)}, "account.balance"),
    "renamed map": lambda: ({"paid": StateMap(str, int)}, {"bills": StateMap(str, int)}, "account.paid"),
    "renamed field": lambda: (
        {"last": State(data_with(amount=0))},
        {"last": State(data_with(cents=0))},
        "account.last.amount",
    ),
    "default": lambda: ({"n": State(int, default=0)}, {"n": State(int, default=100)}, "account.n"),
    "form": lambda: ({"log": State(int)}, {"log": StateList(int, maxlen=5)}, "account.log"),
    "key type": lambda: ({"paid": StateMap(str, int)}, {"paid": StateMap(int, int)}, "account.paid"),
    "maxlen": lambda: ({"log": StateList(int, maxlen=5)}, {"log": StateList(int, maxlen=2)}, "account.log"),
    "renumbered enum": lambda: (
        {"plan": State(enum.IntEnum("Plan", "free paid"))},
        {"plan": State(enum.IntEnum("Plan", "paid free"))},
        "account.plan",
    ),
}


@pytest.mark.parametrize("edit", thorough_after_first(list(LOSSES)))
async def test_loss_is_refused_until_it_is_accepted(site, edit):
    old, new, path = LOSSES[edit]()
    old, new = account(**old), account(**new)
    await store(site, old)

    assert {*await site.refusals_of(new), *await site.refusals_of(new)} == {path}
    assert f"dbgrains migrate --accept {path}" in site.refusal
    assert {name for name, *_ in found(await site.check(new))} == {path}
    await site.migrate(new, accept=[path])

    assert [await site.refusals_of(cls) for cls in (new, new, old, new)] == [[]] * 4


@pytest.mark.gate
async def test_old_member_serves_while_the_edit_is_refused_and_accepted(site):
    old, new = account(balance=State(int, default=0)), account(credits=State(int, default=0))

    async with site.running(old) as cluster:
        await inside(cluster, old, "a", lambda grain: grain.balance.save(500))
        assert await site.refusals_of(new) == ["account.balance"]
        assert found(await site.migrate(new)) == [("account.balance", "renamed", 1)]
        assert await site.refusals_of(new) == ["account.balance"], "a migration accepts nothing by itself"
        with pytest.raises(ConfigError, match="not deployed yet"):
            await site.migrate(new, accept=["account.balance"], erases=True)
        assert (await site.migrate(new, accept=["account.balance"])).writes == 0

        assert await site.refusals_of(new) == []
        assert await inside(cluster, old, "a", lambda grain: grain.balance.value) == 500


@pytest.mark.gate
async def test_accepting_one_edit_leaves_the_other_refused(site):
    await store(site, account(balance=State(int), limit=State(float, default=1.0)))
    new = account(credits=State(int), limit=State(float, default=2.0))

    await site.migrate(new, accept=["account.limit"])

    assert await site.refusals_of(new) == ["account.balance"]


@pytest.mark.gate
async def test_renamed_class_is_refused_unless_it_keeps_its_kind_or_is_accepted(site):
    await store(site, wallet := account("wallet"))
    purse = account("purse")

    assert await site.refusals_of(purse) == ["wallet"]
    assert "kind='wallet'" in site.refusal
    await site.migrate(purse, accept=["wallet"])

    assert [await read(site, cls, "owner") for cls in (purse, wallet, purse)] == ["", "Ada", ""]


@pytest.mark.gate
async def test_new_kind_is_no_renamed_class(site):
    await store(site, wallet := account("wallet"))

    assert await site.refusals_of(grain_with("visit", pages=State(int))) == []
    assert await site.refusals_of(wallet, account("purse")) == []


async def test_kind_without_data_is_not_refused(site):
    await site.warnings_of(account(balance=State(int)), account("wallet", coins=State(int)))
    renamed = account(credits=State(int))

    assert await site.refusals_of(renamed, account("purse", coins=State(int))) == []
    await store(site, renamed)
    assert await site.refusals_of(renamed) == []


@pytest.mark.gate
async def test_harmless_edits_are_not_refused(site):
    await store(site, account(data=State(data_with(fax="")), calls=StateMap(int, str)))

    added = account(data=State(data_with(fax="", age=0)), calls=StateMap(int, str), note=State(str))
    removed = account(data=State(data_with(age=0)), note=State(str))

    assert [await site.refusals_of(cls) for cls in (added, removed)] == [[], []]


@pytest.mark.gate
async def test_stored_default_stays_and_a_setting_follows_the_code(site):
    def release(credits, limit):
        return account(credits=State(int, default=credits), limit=State(int, default=limit))

    await store(site, release(0, 1))
    assert await site.refusals_of(release(100, 2)) == ["account.credits", "account.limit"]
    await site.migrate(release(100, 2), settings=["account.limit"])
    async with site.running(release(0, 1)):
        await site.migrate(release(0, 1), stores_defaults=True)
    await site.migrate(release(100, 2), accept=["account.credits"])

    assert [await read(site, release(100, 3), name) for name in ("credits", "limit")] == [0, 3]


@pytest.mark.gate
async def test_accepted_default_does_not_accept_the_next(site):
    await store(site, with_credits(0))
    await site.migrate(with_credits(100), accept=["account.credits"])

    assert [await site.refusals_of(with_credits(n)) for n in (100, 200)] == [[], ["account.credits"]]


@pytest.mark.gate
@pytest.mark.parametrize("make", [uuid4, lambda: datetime.now(UTC)])
async def test_default_that_each_start_computes_is_not_refused(site, make):
    await store(site, with_credits(make()))

    assert await site.warnings_of(with_credits(make())) == ["account.credits"]


@pytest.mark.gate
async def test_unaccepted_default_of_an_earlier_release_does_not_admit_the_next(site):
    await store(site, with_credits("host-1"))
    await site.deploy_unchecked(with_credits("host-2"))

    assert await site.warnings_of(with_credits("host-2")) == ["account.credits"]
    assert await site.refusals_of(with_credits("host-3")) == ["account.credits"]


@pytest.mark.gate
async def test_rollback_after_a_migration_is_not_refused(site):
    await store(site, old := account(balance=State(int)))
    await site.migrate(new := account(credits=State(int)), accept=["account.balance"])
    async with site.running(new):
        await site.migrate(new)

    assert await site.refusals_of(old) == []


@pytest.mark.gate
async def test_value_that_does_not_load_fails_only_its_grain(site):
    card, cash, coins = (msgspec.defstruct(name, [], tag=True) for name in ("Card", "Cash", "Coins"))
    async with site.running(old := account(way=State(card | cash))) as cluster:
        await inside(cluster, old, "a", lambda grain: grain.way.save(cash()))

    with pytest.raises(ActivationFailedError, match="upgrade="):
        await read(site, account(way=State(card | coins)), "way")


class Point(NamedTuple):
    x: int
    y: int


@pytest.mark.gate
@pytest.mark.parametrize(
    ("stored", "taken", "is_refused"),
    [
        (data_with(x=1, y=2)(), dict, False),
        (data_with(x=1, y=2)(), None | dict[str, int], False),
        (data_with(x=1, at=data_with(y=2)())(), dict[str, Any], False),
        (data_with(x=1, at=data_with(y=2)())(), make_dataclass("Old", [("x", int), ("at", dict)]), False),
        (Point(1, 2), list, False),
        (data_with(x=1, y=2.5)(), dict[str, int], True),
        (Point(1, 2), dict, True),
    ],
)
async def test_upgrade_function_may_take_plain_data(site, stored, taken, is_refused):
    def upgrade(old: taken) -> str:
        return repr(old)

    async with site.running(old := account(data=State(type(stored)))) as cluster:
        await inside(cluster, old, "a", lambda grain: grain.data.save(stored))
    new = account(data=State(str, upgrade=upgrade))

    assert await site.refusals_of(new) == ["account.data"] * is_refused
    assert bool(found(await site.check(new))) == is_refused
    assert is_refused or "2" in await read(site, new, "data")


# --- histories that `test_histories.py` does not generate --------------------------------------------------


async def save_after_canary(site, old, canary, action=lambda grain: grain.owner.save("Ada")):
    async with site.running(old) as cluster:
        assert await site.refusals_of(canary) == []
        await until(lambda: len(cluster.members) == 1)
        await inside(cluster, old, "a", action)


@pytest.mark.gate
async def test_default_of_a_canary_on_an_empty_kind_is_refused_later(site):
    await save_after_canary(site, with_credits(0), with_credits(100))

    assert await site.refusals_of(with_credits(100)) == ["account.credits"]
    await site.migrate(with_credits(100), accept=["account.credits"])
    assert await read(site, with_credits(100), "credits") == 100


@pytest.mark.gate
async def test_canary_is_no_rollback_after_a_later_deployment(site):
    canary = account(credits=State(int))
    await save_after_canary(site, account(balance=State(int)), canary, lambda grain: grain.balance.save(500))
    await store(site, account(balance=State(int), note=State(str)))

    assert await site.refusals_of(canary) == ["account.balance"]


@pytest.mark.gate
async def test_only_a_finished_deployment_is_a_rollback_target(site):
    first, canary, second, third = account(), *(account(**{name: State(int)}) for name in ("bonus", "stars", "points"))
    async with site.running(first):
        await site.warnings_of(canary)
    for cls in (second, third, first):
        await site.warnings_of(cls)
    async with site.running(third) as cluster:
        await inside(cluster, third, "a", lambda grain: grain.points.save(5))

    assert [await site.refusals_of(cls) for cls in (canary, second)] == [["account.points"], []]


@pytest.mark.gate
async def test_map_of_a_canary_is_refused_only_once_it_has_entries(site):
    old, new = account(paid=StateMap(str, int)), account(bills=StateMap(str, int))

    await save_after_canary(site, old, new)
    await save_after_canary(site, old, new, lambda grain: grain.paid.put("first", 5))

    assert await site.refusals_of(new) == ["account.paid"]


@pytest.mark.gate
async def test_renamed_class_of_a_canary_is_refused_later(site):
    wallet, purse = account("wallet"), account("purse")
    await save_after_canary(site, wallet, purse)

    assert await site.refusals_of(purse) == ["wallet"]
    await site.migrate(purse, accept=["wallet"])
    assert await site.refusals_of(purse) == []


@pytest.mark.gate
async def test_second_service_with_a_similar_kind_can_restart(site):
    wallet, voucher = account("wallet"), account("voucher")
    async with site.running(wallet) as cluster:
        await store(site, voucher)
        await inside(cluster, wallet, "a", lambda grain: grain.owner.save("Ada"))

        assert await site.refusals_of(voucher) == []


@pytest.mark.gate
async def test_restart_of_an_old_member_does_not_hide_a_default(site):
    await store(site, with_credits(0))
    await site.migrate(with_credits(100), accept=["account.credits"])
    async with site.running(with_credits(100)):
        await site.warnings_of(with_credits(0))

    assert await site.refusals_of(account(credits=State(int, default=0), note=State(str))) == ["account.credits"]


@pytest.mark.gate
async def test_canary_that_removes_a_state_does_not_hide_its_rename(site):
    old = account(balance=State(int))
    await save_after_canary(site, old, account(), lambda grain: grain.balance.save(500))

    assert await site.refusals_of(account(credits=State(int))) == ["account.balance"]


@pytest.mark.gate
async def test_state_of_a_rolled_back_release_is_given_up_once(site):
    await store(site, account())
    async with site.running(canary := account(points=State(int))) as cluster:
        await inside(cluster, canary, "a", lambda grain: grain.points.save(5))
    await store(site, account())
    visits = account(visits=State(int))

    assert await site.refusals_of(visits) == ["account.points"]
    await site.migrate(visits, accept=["account.points"])
    assert [await site.refusals_of(cls) for cls in (visits, account(visits=State(int), age=State(int)))] == [[], []]


@pytest.mark.slow
async def test_crashed_canary_does_not_count_as_running(site):
    old, new = account(balance=State(int)), account(credits=State(int))

    async def count_running():
        return len((await site.record())["running account"].split())

    async with site.running(old) as cluster:
        async with site.running(new) as canary:
            await until(lambda: len(cluster.members) == 2)
            assert await count_running() == 2
            await internals(canary).abandon()
        while await count_running() == 2:
            await cluster.member_list.settled(0.1, 1)
        await inside(cluster, old, "a", lambda grain: grain.balance.save(500))

        assert await site.refusals_of(new) == ["account.balance"]


@pytest.mark.gate
async def test_incomplete_search_refuses_a_new_loss_but_no_harmless_edit(site, monkeypatch):
    old, new = account(balance=State(int)), account(credits=State(int))
    await save_after_canary(site, old, new)
    monkeypatch.setattr(start_check, "LOSS_SEARCH_S", 0)

    assert await site.refusals_of(new) == ["account.balance"]
    assert await site.refusals_of(account(balance=State(int), note=State(str))) == []


@pytest.mark.gate
async def test_edit_before_the_first_grain_needs_no_later_search(site, monkeypatch):
    await site.warnings_of(account(balance=State(int)))
    await store(site, account(credits=State(int)))
    monkeypatch.setattr(start_check, "LOSS_SEARCH_S", 0)

    assert await site.warnings_of(account(credits=State(int), note=State(str))) == []


@pytest.mark.gate
async def test_entries_of_members_do_not_stay(site, monkeypatch):
    async def members():
        return [name for name in await site.record() if name.startswith("member ")]

    with monkeypatch.context() as patch:  # as after a crash
        patch.setattr(running_schemas.RunningSchemas, "_leave", lambda self: self._tasks.close())
        await store(site, account())
    assert len(await members()) == 1
    monkeypatch.setattr(running_schemas, "JOIN_S_MAX", 0)

    await store(site, account())

    assert await members() == []
