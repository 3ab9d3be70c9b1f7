"""`dbgrains state put` compares what was read, what the file says, and what is stored."""

import asyncio
import json
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime, time
from random import Random
from uuid import uuid4

import pytest
from pydantic import BaseModel, SecretStr

from dbgrains import Grain, State, StateList, StateMap
from dbgrains.cli.migrate.edit_sender import EditSender
from dbgrains.cli.state.line_plan import OnChange
from tests.support.migration import grain_with, inside

pytestmark = pytest.mark.timeout(120)

with_and_without_merge = pytest.mark.parametrize("on_change", [OnChange.SKIP, OnChange.MERGE])


class Profile(BaseModel):
    city: str = ""
    rate: float = 1.0
    pin: SecretStr | None = None
    tags: dict[str, int] = {}


def account_with(**options):
    return grain_with(
        profile=State(Profile, default_factory=Profile),
        cents=State(int, default=0, **options),
        notes=StateMap(str, str),
        log=StateList(str, maxlen=9),
    )


Account = account_with()


async def fill(grain):
    grain.profile.value, grain.cents.value = Profile(city="Rom", pin="0815", tags={"vip": 1}), 5
    await grain.notes.put("first", "a")
    await grain.log.append("opened")


def pay(grain):
    grain.cents.value += 100


def edited(line, **profile):
    copy = deepcopy(line)
    copy["state"]["profile"] |= profile
    return copy


async def state_of(site, identity="a", cls=Account):
    [line] = await site.get(cls, identity, masks=False)
    return line["state"]


@pytest.fixture
async def cluster(site):
    async with site.running(Account) as cluster:
        await inside(cluster, Account, "a", fill)
        yield cluster


@pytest.mark.gate
@pytest.mark.parametrize("omits_cents", [False, True])
async def test_changed_grain_is_skipped_with_the_offer_to_merge(site, cluster, omits_cents):
    [line] = await site.get(Account)
    await inside(cluster, Account, "a", pay)
    if omits_cents:
        del line["state"]["cents"]

    changed, _, reasons = await site.put(Account, edited(line, city="Rome"))

    assert (changed, (await state_of(site))["profile"]["city"]) == (0, "Rom")
    assert reasons["account/a"].startswith("it has changed since version 1")
    assert "--merge" in reasons["account/a"]
    assert site.result.force_would_overwrite == {"profile.city": 1} | ({} if omits_cents else {"cents": 1})


@pytest.mark.gate
async def test_line_that_equals_a_changed_grain_is_unchanged(site, cluster):
    [line] = await site.get(Account)
    repaired = edited(line, city="Rome", pin="4711")

    assert [await site.put(Account, repaired) for _ in range(2)] == [(1, 0, {}), (0, 1, {})]
    await inside(cluster, Account, "a", pay)
    assert await site.put(Account, repaired) == (0, 0, {"account/a": "it has changed since version 1"})


@pytest.mark.gate
async def test_merge_keeps_and_names_an_unedited_state(site, cluster):
    [line] = await site.get(Account)
    await inside(cluster, Account, "a", pay)

    assert await site.put(Account, edited(line, city="Rome"), on_change=OnChange.MERGE) == (1, 0, {})

    result = site.result
    assert (result.fields, result.changed_elsewhere) == ({"profile.city": 1}, {"cents": 1})
    assert not result.force_would_overwrite, "a successful repair must not suggest --force"
    state = await state_of(site)
    assert (state["profile"]["city"], state["profile"]["pin"], state["cents"]) == ("Rome", "0815", 105)
    assert await site.put(Account, edited(line, city="Rome"), on_change=OnChange.MERGE) == (0, 1, {}), "a repeated put"


@pytest.mark.gate
async def test_array_in_one_line_writes_every_grain(site, cluster):
    grains = [{"grain": f"account/{name}", "state": {"cents": cents}} for name, cents in (("b", 1), ("c", 2), ("d", 3))]

    assert await site.put(Account, grains) == (3, 0, {})

    assert [(await state_of(site, name))["cents"] for name in "bcd"] == [1, 2, 3]


@pytest.mark.gate
async def test_original_file_undoes_a_repair_only_with_force(site, cluster):
    [line] = await site.get(Account)
    await site.put(Account, edited(line, city="Rome"))

    assert await site.put(Account, line) == (0, 0, {"account/a": "it has changed since version 1"})
    assert site.result.force_would_overwrite == {"profile.city": 1}
    assert await site.put(Account, line, on_change=OnChange.MERGE) == (0, 1, {})
    assert (site.result.changed_elsewhere, site.result.force_would_overwrite) == ({"profile": 1}, {"profile.city": 1})
    assert await site.put(Account, line, on_change=OnChange.FORCE) == (1, 0, {})
    assert (await state_of(site))["profile"]["city"] == "Rom"


@pytest.mark.gate
@with_and_without_merge
async def test_conflict_writes_nothing_of_its_grain(site, cluster, on_change):
    [line] = await site.get(Account)
    await inside(cluster, Account, "a", pay)
    line["state"]["cents"] = 6

    changed, _, reasons = await site.put(Account, edited(line, city="Rome"), on_change=on_change)

    assert (changed, "conflict: you have edited cents" in reasons["account/a"]) == (0, True)
    assert site.result.force_would_overwrite == {"cents": 1, "profile.city": 1}
    assert (await state_of(site))["profile"]["city"] == "Rom"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("name", "given", "meanwhile", "is_conflict"),
    [
        ("cents", 6, pay, True),
        ("log", [], pay, False),
        ("log", [], lambda grain: grain.log.append("paid"), True),
        ("notes", {"first": "b"}, lambda grain: grain.notes.put("second", "c"), False),
        ("notes", {}, lambda grain: grain.notes.put("first", "c"), True),
        ("cents", 6, lambda grain: grain.forget(), True),
    ],
)
@with_and_without_merge
async def test_owner_finds_a_change_after_the_command_has_read(
    site, cluster, monkeypatch, name, given, meanwhile, is_conflict, on_change
):
    [line] = await site.get(Account)
    line["state"][name], send = given, EditSender.send

    async def send_after_a_call(self, edits):
        await inside(cluster, Account, "a", meanwhile)
        return await send(self, edits)

    monkeypatch.setattr(EditSender, "send", send_after_a_call)
    changed, _, reasons = await site.put(Account, line, on_change=on_change)

    is_skipped = is_conflict or on_change is OnChange.SKIP
    assert (changed, bool(reasons)) == (not is_skipped, is_skipped)
    assert is_conflict or on_change is OnChange.MERGE or "--merge" in reasons["account/a"]
    assert "force_would_overwrite" not in site.result.as_json()


@pytest.mark.gate
@with_and_without_merge
async def test_recreated_grain_is_not_overwritten(site, cluster, on_change):
    await inside(cluster, Account, "a", lambda grain: grain.log.append("used"))
    [line] = await site.get(Account)
    await inside(cluster, Account, "a", lambda grain: grain.forget())
    await inside(cluster, Account, "a", fill)

    assert list((await site.put(Account, edited(line, city="Rome"), on_change=on_change))[2]) == ["account/a"]


@pytest.mark.gate
@with_and_without_merge
async def test_grain_that_is_recreated_with_the_same_version_is_not_overwritten(site, cluster, on_change):
    [line] = await site.get(Account)
    await inside(cluster, Account, "a", lambda grain: grain.forget())

    async def fill_with_other_cents(grain):
        await fill(grain)
        pay(grain)

    await inside(cluster, Account, "a", fill_with_other_cents)
    assert (await site.get(Account))[0]["version"] == line["version"]

    _, _, reasons = await site.put(Account, edited(line, city="Rome"), on_change=on_change)

    assert "recreated" in reasons["account/a"]
    assert (await state_of(site))["profile"]["city"] == "Rom"
    assert "recreated" in (await site.put(Account, line))[2]["account/a"], "an unedited line"


@pytest.mark.gate
async def test_force_overwrites_nothing_in_a_deleted_grain(site, cluster):
    [line] = await site.get(Account)
    await inside(cluster, Account, "a", lambda grain: grain.forget())

    assert list((await site.put(Account, edited(line, city="Rome")))[2]) == ["account/a"]
    assert not site.result.force_would_overwrite


@dataclass
class Town:
    city: str = "Rom"


@dataclass
class TownWithId:
    city: str = "Rom"
    id: str = ""


def with_id(old: Town) -> TownWithId:
    return TownWithId(old.city, uuid4().hex)


def towns_of(cls, **options):
    return grain_with(
        profile=State(cls, default_factory=cls, **options),
        other=State(cls, default_factory=cls, **options),
        visited=StateMap(str, cls, **options),
    )


async def store_towns(site):
    async def visit(grain):
        grain.profile.value, grain.other.value = Town("Roma"), Town("Oslo")
        await grain.visited.put("first", Town())

    async with site.running(cls := towns_of(Town)) as cluster:
        await inside(cluster, cls, "a", visit)
    return cls


@pytest.mark.gate
@pytest.mark.parametrize("edit", ["new field after get", "upgrade that generates an id"])
@with_and_without_merge
async def test_other_json_of_the_same_bytes_is_no_conflict(site, edit, on_change):
    old = await store_towns(site)
    is_upgrade = edit.startswith("upgrade")
    new = towns_of(TownWithId, upgrade=with_id) if is_upgrade else towns_of(TownWithId)
    [line] = await site.get(new if is_upgrade else old)
    line["state"]["visited"]["first"]["city"] = "Bern"

    async with site.running(new):
        assert await site.put(new, edited(line, city="Rome"), on_change=on_change) == (1, 0, {})

    assert not site.result.changed_elsewhere
    state = await state_of(site, cls=new)
    assert (state["profile"]["city"], state["visited"]["first"]["city"]) == ("Rome", "Bern")


@pytest.mark.gate
async def test_owner_checks_the_version_if_no_digest_vouches_for_a_state(site, monkeypatch):
    await store_towns(site)
    cls, send = towns_of(TownWithId, upgrade=with_id), EditSender.send
    [line] = await site.get(cls)
    line["state"]["visited"]["first"]["city"] = "Bern"

    async def send_after_a_call(self, edits):
        await inside(cluster, cls, "a", lambda grain: grain.visited.put("second", TownWithId()))
        return await send(self, edits)

    monkeypatch.setattr(EditSender, "send", send_after_a_call)
    async with site.running(cls) as cluster:
        assert await site.put(cls, line, on_change=OnChange.MERGE) == (
            0,
            0,
            {"account/a": "it has changed since version 1"},
        )


@pytest.mark.gate
async def test_large_float_that_jq_has_printed_as_an_int_is_no_edit(site):
    cls = grain_with(title=State(str, default=""), mass=State(float, default=0.0))
    async with site.running(cls) as cluster:
        await inside(cluster, cls, "a", lambda grain: grain.mass.save(1.2345678901234566e17))
        [line] = await site.get(cls)
        await inside(cluster, cls, "a", lambda grain: grain.mass.save(1.0))

        line["state"] = {"title": "Io", "mass": 123456789012345660}

        assert await site.put(cls, line, on_change=OnChange.MERGE) == (1, 0, {})


@pytest.mark.gate
@with_and_without_merge
async def test_converted_state_is_not_overwritten(site, on_change):
    async with site.running(Account) as cluster:
        await inside(cluster, Account, "a", fill)
        await inside(cluster, Account, "empty", lambda grain: grain.cents.save(0))
    full, empty = await site.get(Account)
    empty["state"]["cents"] = 5

    async with site.running(upgraded := account_with(upgrade=lambda dollars: 100 * dollars)):
        changed, _, reasons = await site.put(upgraded, edited(full, city="Rome"), empty, on_change=on_change)

    assert (changed, list(reasons)) == (1, ["account/empty"])
    assert (await state_of(site, cls=upgraded))["cents"] == 500


@pytest.mark.gate
async def test_digest_does_not_depend_on_a_masked_secret(site, cluster):
    [before], [exact] = await site.get(Account), await site.get(Account, masks=False)
    await inside(cluster, Account, "a", lambda grain: setattr(grain.profile.value, "pin", SecretStr("4711")))
    [after] = await site.get(Account)
    assert after["digests"] == before["digests"]

    for line in (before, exact):
        assert (await site.put(Account, edited(line, pin="0000"), on_change=OnChange.MERGE))[0] == 0
    assert await site.put(Account, edited(before, city="Rome"), on_change=OnChange.MERGE) == (1, 0, {})
    assert (await state_of(site))["profile"]["pin"] == "4711"
    assert await site.put(Account, edited((await site.get(Account))[0], pin="0000")) == (1, 0, {})


@pytest.mark.gate
async def test_copy_under_another_name_follows_its_version(site, cluster):
    await inside(cluster, Account, "b", pay)
    [line] = await site.get(Account, "a", masks=False)

    assert await site.put(Account, line | {"grain": "account/b"}, line | {"grain": "account/c", "version": 0}) == (
        2,
        0,
        {},
    )
    assert await state_of(site, "b") == await state_of(site, "c") == line["state"]


@pytest.mark.gate
async def test_line_that_a_tool_has_rewritten_is_no_edit(site, cluster):
    [line] = await site.get(Account)
    await inside(cluster, Account, "a", lambda grain: setattr(grain.profile.value, "city", "Oslo"))
    line = json.loads(json.dumps(line, sort_keys=True).replace("1.0", "1"))
    line["digests"]["state"]["of_another_line"], line["state"]["cents"] = None, 6

    assert await site.put(Account, line, on_change=OnChange.MERGE) == (1, 0, {})


@pytest.mark.gate
async def test_changed_fields_name_no_key_or_value(site, cluster):
    [line] = await site.get(Account)
    line["state"] |= {"notes": {"ada@example.org": "b"}, "log": ["closed"]}

    await site.put(Account, edited(line, tags={"vip": 2}), {"grain": "account/new", "state": {"cents": 1}})

    assert site.result.fields == {"profile.tags[]": 1, "notes[]": 1, "log[]": 1, "cents": 1}


async def test_offset_without_minutes(site):
    class Shift(BaseModel):
        starts: datetime | None = None

    cls = grain_with(shift=State(Shift), due=State(datetime), opens=State(time), text=State(str))
    at = "2027-03-01 09:00:00.5+00"
    async with site.running(cls) as cluster:
        state = {"shift": {"starts": at}, "due": at, "opens": "09:00:00+00", "text": at}
        await site.put(cls, {"grain": "account/a", "state": state})
        seen = await inside(cluster, cls, "a", lambda grain: [getattr(grain, name).value for name in state])

    moment = datetime(2027, 3, 1, 9, 0, 0, 500_000, UTC)
    assert seen == [Shift(starts=moment), moment, time(9, tzinfo=UTC), at]


class Board(Grain, transactional=False):
    """Calls change `hits`, and sometimes `both`. Repairs change `title`, and sometimes `both`."""

    hits = State(int, default=0)
    title = State(int, default=0)
    both = State(dict[str, int], default_factory=dict)

    async def hit(self, touches_both: bool, within: float) -> None:
        self.hits.value += 1
        await self.hits.save() if within < 0.02 else self.hits.save_later(within=within)
        if touches_both:
            self.both.value["calls"] += 1
            self.both.save_later(within=within)


@pytest.mark.slow
async def test_edits_beside_calls_and_pending_saves_lose_no_acknowledged_change(site, seed):
    random, done, conflicts = Random(seed), asyncio.Event(), 0
    expected = {f"board/{n}": {"hits": 0, "title": 0, "both": {"calls": 0, "repairs": 0}} for n in range(12)}

    async def call(name):
        board = cluster.grain(Board, name.partition("/")[2], timeout=30)
        while not done.is_set():
            touches_both = random.random() < 0.1
            await board.hit(touches_both, 0.001 + random.random() / 10)
            expected[name]["hits"] += 1
            expected[name]["both"]["calls"] += touches_both
            await asyncio.sleep(random.expovariate(50))

    async with site.running(Board) as cluster:
        await site.put(Board, *({"grain": name, "state": state} for name, state in expected.items()))
        callers = asyncio.gather(*map(call, expected))
        while conflicts < 10 or sum(state["both"]["repairs"] for state in expected.values()) < 10:
            lines = await site.get(Board)
            touched = {line["grain"] for line in lines if random.random() < 0.5}
            for line in lines:
                line["state"]["title"] += 1
                line["state"]["both"]["repairs"] += line["grain"] in touched
            _, _, reasons = await site.put(Board, *lines, on_change=OnChange.MERGE)
            assert reasons.keys() <= touched, "a busy counter is no conflict"
            conflicts += len(reasons)
            for name in expected.keys() - reasons.keys():
                expected[name]["title"] += 1
                expected[name]["both"]["repairs"] += name in touched
        done.set()
        await callers

    assert {line["grain"]: line["state"] for line in await site.get(Board)} == expected
