"""`dbgrains state get` and `put`, and the JSON of an export, on real databases."""

import asyncio
import json
from datetime import timedelta
from random import Random
from typing import Literal

import pytest
from pydantic import BaseModel, SecretStr
from structlog.testing import capture_logs

from dbgrains import ConfigError, Grain, State, StateIndex, StateList, StateMap, readonly
from dbgrains.backup.file_format import read_export
from dbgrains.cli.commands.export_commands import _export
from dbgrains.cli.state.line_plan import OnChange
from dbgrains.repair.json_state.to_json import MASK
from tests.support.migration import grain_with, inside
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)


class Data(BaseModel):
    title: str = ""
    token: SecretStr | None = None


HOOKS = []


async def hook(self):
    HOOKS.append(self.context.identity)


Ticket = grain_with(
    "ticket",
    data=State(Data, default_factory=Data),
    status=State(str, default="new", index=True),
    notes=StateMap(int, str),
    log=StateList(str, maxlen=500),
    on_started=hook,
)


def fill(count):
    async def action(grain):
        grain.data.value = Data(title="Printer", token="hunter2")
        await grain.notes.put_many({number: f"note {number}" for number in range(count)})
        await grain.log.extend(f"line {number}" for number in range(count))

    return action


def without_digests(line):
    """As 0.8.0 prints it."""
    return {key: value for key, value in line.items() if key != "digests"}


async def seen(grain):
    token = grain.data.value.token
    notes = {key: note async for key, note in grain.notes.items()}
    return grain.data.value.title, token and token.get_secret_value(), grain.status.value, notes, list(grain.log)


@pytest.mark.gate
async def test_get_shows_complete_state_of_one_tenant_and_activates_nothing(site):
    async with site.running(Ticket) as cluster:
        for identity, count in {"acme:1": 1, "acme:*": 450, "other:1": 1}.items():
            await inside(cluster, Ticket, identity, fill(count))
    HOOKS.clear()

    large, small = await site.get(Ticket, prefix="acme:")

    state = {"data": {"title": "Printer", "token": MASK}, "status": "new", "notes": {"0": "note 0"}, "log": ["line 0"]}
    assert without_digests(small) == {"grain": "ticket/acme:1", "version": 1, "state": state}
    assert large["state"]["log"] == [f"line {number}" for number in range(450)]
    assert len(large["state"]["notes"]) == 450
    assert await site.get(Ticket, prefix="acme:*") == [large]
    assert (await site.get(Ticket, "acme:1", masks=False))[0]["state"]["data"]["token"] == "hunter2"
    assert await site.get(Ticket, "acme:2") == []
    async with site.running(Ticket):
        assert await site.put(Ticket, large, small) == (0, 2, {})
    assert (await site.get(Ticket, prefix="acme:"), HOOKS) == ([large, small], [])


@pytest.mark.gate
@pytest.mark.parametrize("is_active", [True, False])
async def test_put_is_one_write_that_the_next_call_and_search_see(site, is_active):
    async with site.running(Ticket) as cluster:
        await inside(cluster, Ticket, "1", fill(3))
    async with site.running(Ticket) as cluster:
        if is_active:
            await inside(cluster, Ticket, "1", seen)
        (line,) = await site.get(Ticket)
        line["state"] |= {"status": "open", "notes": {"0": "note 0", "2": "two", "5": "five"}, "log": ["line 2", "new"]}
        line["state"]["data"]["title"] = "Scanner"

        assert await site.put(Ticket, line, is_dry_run=True) == (1, 0, {})
        assert site.differences["ticket/1"][:2] == ['data.title: "Printer" -> "Scanner"', 'status: "new" -> "open"']
        with capture_logs() as logs:
            assert [await site.put(Ticket, line) for _ in range(2)] == [(1, 0, {}), (0, 1, {})]

        assert without_digests((await site.get(Ticket))[0]) == without_digests(line) | {"version": 2}
        assert await cluster.find(Ticket, Ticket.status == "open").count() == 1
        await inside(cluster, Ticket, "1", lambda grain: grain.log.append("last"))
        expected = "Scanner", "hunter2", "open", {0: "note 0", 2: "two", 5: "five"}, ["line 2", "new", "last"]
        assert await inside(cluster, Ticket, "1", seen) == expected
    (logged,) = [one for one in logs if one["event"] == "state changed for an operator"]
    assert (logged["identity"], logged["states"]) == ("1", ["data", "status", "notes", "log"])
    assert "Scanner" not in str(logs)
    assert (await site.get(Ticket))[0]["state"]["log"] == expected[-1]


@pytest.mark.gate
async def test_grain_that_differs_from_its_version_is_skipped_unless_forced(site):
    async with site.running(Ticket) as cluster:
        for identity in ("changed", "exists", "deleted"):
            await inside(cluster, Ticket, identity, fill(1))
        lines = [without_digests(one) | {"state": {"status": "closed"}} for one in await site.get(Ticket)]
        with_mask = lines[1] | {"state": {"data": {"token": MASK}}}
        del lines[2]["version"]
        await inside(cluster, Ticket, "changed", lambda grain: grain.status.save("open"))
        await inside(cluster, Ticket, "deleted", lambda grain: grain.forget())

        changed, _, reasons = await site.put(Ticket, *lines, {"grain": "ticket/new", "state": {"status": "new"}})

        assert changed == 1
        assert [reason[:18] for reason in reasons.values()] == [
            "it has changed sin",
            "its line has a ver",
            "it already exists,",
        ]
        assert "it was deleted" in (await site.put(Ticket, with_mask))[2]["ticket/deleted"]
        assert await site.put(Ticket, *lines, on_change=OnChange.FORCE) == (3, 0, {})
        assert await inside(cluster, Ticket, "changed", seen) == (
            "Printer",
            "hunter2",
            "closed",
            {0: "note 0"},
            ["line 0"],
        )
        assert await cluster.find(Ticket, Ticket.status == "new").count() == 1


@pytest.mark.gate
async def test_file_with_mistakes_writes_nothing_and_names_each(site):
    lines = [
        {"grain": "ticket/1", "state": {"status": "open"}},
        {"grain": "ticket/2", "state": {"staus": "open", "data": {"titel": "x", "token": MASK}}},
        {"grain": "ticket/1", "state": {}},
        {"grain": "tiket/3", "state": {}},
        {"grain": "ticket/4", "state": {"notes": {"x": "a", "1": 5}, "status": "x" * 2000, "log": ["a"] * 501}},
        {"grain": "ticket/5", "state": {"notes": dict.fromkeys(range(10_001), "")}},
        {"grain": "ticket/6", "state": {"data": {"title": "x" * 5_000_000}}},
        {"grain": "ticket/7", "verison": 1, "state": {}},
    ]
    async with site.running(Ticket):
        with pytest.raises(ConfigError) as raised:
            await site.put(Ticket, *lines)

    mistakes = str(raised.value).splitlines()[1:]
    assert [": ".join(one.split(": ")[:2]) for one in mistakes] == [
        "line 2 (ticket/2): staus",
        "line 2 (ticket/2): data.titel",
        "line 2 (ticket/2): data.token",
        "line 3: grain",
        "line 4: grain",
        "line 5 (ticket/4): notes['x']",
        "line 5 (ticket/4): notes['1']",
        "line 5 (ticket/4): status",
        "line 5 (ticket/4): log",
        "line 6 (ticket/5): notes",
        "line 7 (ticket/6): state",
        "line 8: verison",
    ]
    assert all("dbgrains export" in one for one in mistakes[-3:-1])
    assert await site.get(Ticket) == []


def indexed(**options):
    data = State(Data, **options)
    return grain_with(data=data, by_title=StateIndex(data, "title"))


def upper(old: Data) -> Data:
    return Data(title=old.title.upper())


@pytest.mark.gate
async def test_put_and_migrate_maintain_an_index_on_fields(site):
    async def titles(cluster, cls):
        found = cluster.find(cls, cls.by_title.where())
        return (await found.page(9, values=cls.data)).values, await cluster.find(
            cls, cls.by_title.where(title="A")
        ).count()

    old, new = indexed(), indexed(upgrade=upper)
    async with site.running(old) as cluster:
        await inside(cluster, old, "active", lambda grain: grain.data.save(Data(title="a")))
        await until(lambda: cluster.find(old, old.by_title.where()).count(), 60)
        lines = [
            {"grain": f"account/{name}", "state": {"data": {"title": title}}}
            for name, title in (("active", "b"), ("new", "a"))
        ]
        await site.put(old, *lines, on_change=OnChange.FORCE)
        assert await titles(cluster, old) == ([Data(title="a"), Data(title="b")], 0)

    async with site.running(new) as cluster:
        await site.migrate(new)
        assert await titles(cluster, new) == ([Data(title="A"), Data(title="B")], 1)


@pytest.mark.gate
async def test_grain_that_cannot_activate_is_repaired(site):
    old, new = grain_with(plan=State(str)), grain_with(plan=State(Literal["free", "pro"]))
    async with site.running(old) as cluster:
        for identity in "ab":
            await inside(cluster, old, identity, lambda grain: grain.plan.save("gold"))

    async with site.running(new) as cluster:
        one, other = await site.get(new)
        assert (one["state"], list(one["errors"])) == ({"plan": "gold"}, ["plan"])
        assert await site.put(new, one | {"state": {"plan": "pro"}}, other) == (1, 1, {})

        assert await inside(cluster, new, "a", lambda grain: grain.plan.value) == "pro"


class Session(Grain, transactional=True):
    user = State(str)

    @readonly
    async def name(self) -> str | None:
        return self.user.value


@pytest.mark.gate
async def test_new_grain_expires(site):
    kind = Session.kind(idle_timeout_s=60, forget_after=timedelta(seconds=1))
    async with site.running(kind):
        assert await site.put(Session, {"grain": "session/a", "state": {"user": "Ada"}}) == (1, 0, {})

        async def is_deleted():
            return not await site.get(Session)

        await until(is_deleted, 60)


async def test_rejected_identity_is_skipped(site):
    lines = [{"grain": f"session/{name}", "state": {"user": "Ada"}} for name in ("a", "?")]
    async with site.running(Session.kind(can_spawn=str.isalpha)):
        changed, _, reasons = await site.put(Session, *lines)

    assert (changed, list(reasons)) == (1, ["session/?"])


class Meter(Grain, transactional=False):
    readings = State(dict[str, int], default_factory=dict)

    async def count(self, name: str, within: float) -> None:
        self.readings.value[name] = self.readings.value.get(name, 0) + 1
        self.readings.save_later(within=within)

    async def read(self) -> dict[str, int]:
        return self.readings.value


@pytest.mark.gate
async def test_pending_save_is_stored_before_the_versions_are_compared(site):
    async with site.running(Meter) as cluster:
        meter = cluster.grain(Meter, "a", timeout=30)
        assert await site.put(Meter, {"grain": "meter/a", "state": {"readings": {"x": 1}}}) == (1, 0, {})
        (line,) = await site.get(Meter)
        await meter.count("x", 600)

        assert await site.put(Meter, without_digests(line)) == (0, 0, {"meter/a": "it has changed since version 1"})
        await meter.count("x", 600)
        assert await site.put(Meter, line, on_change=OnChange.FORCE) == (1, 0, {})
        assert await meter.read() == {"x": 1}
    assert (await site.get(Meter))[0]["state"] == line["state"]


@pytest.mark.gate
async def test_save_later_during_the_write_changes_the_new_value(site, monkeypatch):
    cls = grain_with(options={"transactional": False}, seen=State(list[str], default_factory=list))
    async with site.running(cls) as cluster:
        await inside(cluster, cls, "a", lambda grain: grain.seen.save(["old"]))
        grain = await inside(cluster, cls, "a", lambda grain: grain)
        store = type(grain.__dbgrains_session__.store)
        write = store.write

        async def write_beside_a_task(*arguments):
            monkeypatch.undo()
            grain.seen.value.append("from a task")
            grain.seen.save_later(within=600)
            return await write(*arguments)

        monkeypatch.setattr(store, "write", write_beside_a_task)
        line = {"grain": "account/a", "version": 1, "state": {"seen": ["repaired"]}}
        assert await site.put(cls, line) == (1, 0, {})

    assert (await site.get(cls))[0]["state"] == {"seen": ["repaired", "from a task"]}


class Tally(Grain, transactional=True):
    readings = State(dict[str, int], default_factory=dict)

    async def count(self, name: str, within: float) -> None:
        self.readings.value[name] = self.readings.value.get(name, 0) + 1


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Meter, Tally])
async def test_repairs_beside_calls_lose_no_acknowledged_change(site, cls, seed):
    random = Random(seed)
    expected = {f"{cls.contract().kind}/{number}": {"calls": 0, "repairs": 0} for number in range(20)}
    skipped = 0

    async def call(name):
        while not done.is_set():
            await cluster.grain(cls, name.partition("/")[2], timeout=30).count("calls", random.random() / 10)
            expected[name]["calls"] += 1
            await asyncio.sleep(random.expovariate(3))

    async with site.running(cls) as cluster:
        await site.put(cls, *({"grain": name, "state": {"readings": one}} for name, one in expected.items()))
        done = asyncio.Event()
        callers = asyncio.gather(*map(call, expected))
        while skipped < 20 or sum(one["repairs"] for one in expected.values()) < 40:
            lines = await site.get(cls)
            for line in lines:
                line["state"]["readings"]["repairs"] += 1
            _, _, reasons = await site.put(cls, *lines)
            skipped += len(reasons)
            for name in expected.keys() - reasons.keys():
                expected[name]["repairs"] += 1
        done.set()
        await callers

    assert {line["grain"]: line["state"]["readings"] for line in await site.get(cls)} == expected


@pytest.mark.gate
async def test_each_part_of_an_export_has_its_own_entries(site, tmp_path):
    old = grain_with(plan=State(str), notes=StateMap(int, str))
    new = grain_with(plan=State(Literal["free"]), notes=StateMap(int, str))

    async def action(grain):
        grain.plan.value = "gold"
        await grain.notes.put_many(dict.fromkeys(range(1500), "x"))

    async with site.running(old) as cluster:
        await inside(cluster, old, "a", action)
    exported, _ = await _export(site.address(new), tmp_path / "out.jsonl", "account", "")

    first, second = read_export(tmp_path / "out.jsonl")
    assert (first.readable["plan"], list(first.errors), exported.invalid) == ("gold", ["plan"], ["account/a"])
    assert [len(part.readable["notes"]) for part in (first, second)] == [1000, 500]
    assert json.dumps(second.readable).startswith('{"notes": {"1000": "x"')
