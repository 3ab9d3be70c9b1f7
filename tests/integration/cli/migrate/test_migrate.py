"""Edits of an application, with the warnings of its members, `migrate --check` and `migrate`, on real databases."""

import asyncio
from dataclasses import dataclass, field, make_dataclass
from datetime import timedelta
from uuid import UUID, uuid4

import pytest
from pydantic import AliasChoices, BaseModel, Field, SecretStr, field_validator

from dbgrains import ConfigError, Grain, State, StateList, StateMap, Topics, workflow
from dbgrains.cli.commands.export_commands import _export, _import
from dbgrains.cli.doctor.command import examine
from tests.support.migration import Site, found, grain_with, inside
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)


@dataclass
class Note:
    text: str


@dataclass
class NoteWithId:
    text: str
    id: UUID = field(default_factory=uuid4)


class Dollars(BaseModel):
    reason: str = ""
    amount: int = 0


class Cents(BaseModel):
    reason: str = ""
    cents: int = 0


class AliasedCents(BaseModel):
    reason: str = ""
    cents: int = Field(0, validation_alias=AliasChoices("cents", "amount"))


class CentsStoredAsAmount(BaseModel):
    reason: str = ""
    cents: int = Field(0, validation_alias=AliasChoices("amount", "cents"))


def to_cents(dollars: int) -> int:
    return 100 * dollars


def account(credits):
    return grain_with(owner=State(str, default=""), credits=State(int, default=credits))


async def store(site, cls, action, identities="a"):
    async with site.running(cls) as cluster:
        for identity in identities:
            await inside(cluster, cls, identity, action)


async def read(site, cls, action, identity="a"):
    async with site.running(cls) as cluster:
        return await inside(cluster, cls, identity, action)


@pytest.mark.gate
async def test_new_default_of_an_earlier_release_warns_until_it_is_accepted(site):
    await store(site, account(100), lambda grain: grain.owner.save("Ada"), "ab")

    assert found(await site.check(account(0))) == [("account.credits", "default", 2)]
    assert found(await site.check(account(0), accept=["account.credits"])) == []
    await site.deploy_unchecked(account(0))
    assert [await site.warnings_of(account(0)) for _ in range(2)] == [["account.credits"]] * 2
    with pytest.raises(ConfigError, match="would store the new default"):
        await site.migrate(account(0), stores_defaults=True)
    with pytest.raises(ConfigError, match="expected a name"):
        await site.migrate(account(0), accept=["acount.credits"])
    await site.migrate(account(0), accept=["account.credits"])

    assert await site.warnings_of(account(0)) == []
    assert await site.refusals_of(account(50)) == ["account.credits"]
    # After a rollback, the old code may store more grains with its default, which the migration has not seen.
    assert [await site.refusals_of(account(n)) for n in (100, 0)] == [[], ["account.credits"]]


@pytest.mark.gate
async def test_stored_default_outlasts_its_edit(site):
    await store(site, account(100), lambda grain: grain.owner.save("Ada"))
    async with site.running(account(100)):
        assert (await site.migrate(account(100), stores_defaults=True)).writes == 1

    assert found(await site.migrate(account(0), accept=["account.credits"])) == []
    assert (await read(site, account(0), lambda grain: grain.credits.value), site.warnings) == (100, [])


@pytest.mark.gate
async def test_default_from_a_setting_may_keep_changing(site):
    await store(site, account(1), lambda grain: grain.owner.save("Ada"))
    await site.deploy_unchecked(account(2))
    async with site.running(account(2)):
        assert await site.refusals_of(account(3)) == ["account.credits"]
        await site.migrate(account(3), settings=["account.credits"], stores_defaults=True)

    assert (await read(site, account(4), lambda grain: grain.credits.value), site.warnings) == (4, [])


@pytest.mark.gate
async def test_upgrade_function_can_go_after_a_migration(site):
    hooks = []

    async def hook(self):
        hooks.append(self)

    def release(**options):
        states = {"total": State(int, default=0, index=True, **options), "paid": StateMap(int, int, **options)}
        return grain_with(**states, on_started=hook, on_stopping=hook, on_stopped=hook)

    async def fill(grain):
        grain.total.value = 5
        await grain.paid.put_many(dict.fromkeys(range(450), 1))

    async def totals(grain):
        return grain.total.value, sum([cents async for _, cents in grain.paid.items()])

    await store(site, release(), fill, "ab")
    upgraded, cleaned = release(upgrade=to_cents), release(version=2)
    async with site.running(upgraded) as cluster:
        assert (await inside(cluster, upgraded, "a", totals), site.warnings) == ((500, 45_000), [])
        assert found(await site.check(cleaned)) == [("account.paid", "upgrade", 900), ("account.total", "upgrade", 2)]
        hooks.clear()
        result = await site.migrate(upgraded)
        assert (await site.migrate(upgraded)).writes == 0
        await until(lambda: len(cluster.activations()) == 1)
        assert not hooks
        assert await cluster.find(upgraded, upgraded.total == 500).count() == 2

    assert (result.obsolete_upgrades, len(site.questions)) == ({"account.total": 2, "account.paid": 2}, 1)
    assert [await read(site, cleaned, totals, identity) for identity in "ab"] == [(500, 45_000)] * 2
    assert site.warnings == []


@pytest.mark.gate
@pytest.mark.parametrize("transactional", [True, False])
async def test_generated_ids_stay_as_an_active_grain_has_shown_them(site, transactional):
    def release(cls, **more):
        states = {"one": State(cls), "log": StateList(cls, maxlen=5), "by_key": StateMap(int, cls)}
        return grain_with(options={"transactional": transactional}, **states, **more)

    async def fill(grain):
        await grain.one.save(Note("a"))
        await grain.log.append(Note("b"))
        await grain.by_key.put(1, Note("c"))

    async def ids(grain):
        return grain.one.value.id, grain.log[0].id, grain.key.value, (await grain.by_key.get(1)).id

    await store(site, release(Note), fill)
    new = release(NoteWithId, key=State(UUID, default_factory=uuid4))
    async with site.running(new) as cluster:
        assert site.warnings == ["account.by_key.id", "account.key", "account.log.id", "account.one.id"]
        assert [name for name, *_ in found(await site.check(new))] == site.warnings
        before = await inside(cluster, new, "a", ids)
        assert found(await site.migrate(new)) == []
        after = await inside(cluster, new, "a", ids)

    assert before[:3] == after[:3]
    assert (await read(site, new, ids), site.warnings, site.questions) == (after, [], [])


@pytest.mark.gate
async def test_renamed_field_is_neither_rewritten_nor_erased(site):
    await store(site, grain_with(last=State(Dollars)), lambda grain: grain.last.save(Dollars(amount=500)))
    renamed, aliased = grain_with(last=State(Cents)), grain_with(last=State(AliasedCents))

    await site.deploy_unchecked(renamed)
    async with site.running(renamed):
        result = await site.migrate(renamed)
        with pytest.raises(ConfigError, match="seems to have been renamed"):
            await site.migrate(renamed, erases=True)
    assert (found(result), result.writes) == ([("account.last.amount", "renamed", 1)], 0)
    async with site.running(aliased):
        assert (site.warnings, (await site.migrate(aliased)).writes) == ([], 1)

    assert (await read(site, renamed, lambda grain: grain.last.value.cents), site.warnings) == (500, [])


@pytest.mark.gate
async def test_erasure_removes_fields_and_states(site):
    old = grain_with(note=State(NoteWithId), phone=State(str), calls=StateMap(int, str))
    new, secret = grain_with(note=State(Note)), uuid4()

    async def fill(grain):
        grain.note.value, grain.phone.value = NoteWithId("a", secret), "555"
        await grain.calls.put(1, "hello")

    async def remains(grain):
        return grain.note.value.id == secret, grain.phone.value, await grain.calls.count()

    await store(site, old, fill)
    async with site.running(new) as cluster:
        await inside(cluster, new, "a", lambda grain: grain.note.save(Note("b")))
        assert (await site.migrate(new)).removed == {"account.note.id": 1, "account.phone": 1, "account.calls": 1}
        await site.migrate(new, erases=True)
        await inside(cluster, new, "a", lambda grain: grain.note.save(Note("c")))

    assert await read(site, old, remains) == (False, None, 0)


@pytest.mark.gate
async def test_stricter_validator_is_found_without_quoting_a_secret(site):
    class Login(BaseModel):
        password: SecretStr

    class Strict(Login):
        @field_validator("password")
        @classmethod
        def is_long(cls, password):
            raise ValueError(f"{password.get_secret_value()} is too short")

    await store(site, grain_with(login=State(Login)), lambda grain: grain.login.save(Login(password="hunter2")))

    [finding] = (await site.migrate(grain_with(login=State(Strict)))).findings

    assert (finding.cause, finding.examples) == ("unreadable", ["account/a"])
    assert finding.consequence.endswith("*** is too short")


@pytest.mark.gate
async def test_renamed_field_of_stored_work(site):
    def release(cls):
        async def credit(self, credit: cls) -> None: ...

        async def quote(self, credit: cls) -> None: ...

        async def refund(self, credit: cls) -> None:
            await asyncio.sleep(3600)

        event = make_dataclass("Credited", [("credit", cls)])
        site.options = lambda: {"messages": [event], "extensions": [Topics(keep={"credits": timedelta(days=1)})]}
        return grain_with(total=State(int), credit=credit, quote=quote, refund=workflow(refund)), event

    (old, event), credit = release(Dollars), Dollars(amount=500)
    async with site.running(old) as cluster:
        await inside(cluster, old, "a", lambda grain: grain.outbox.call_later(3600, grain.credit, credit))
        await inside(cluster, old, "b", lambda grain: grain.outbox.call_later(3600, grain.refund, credit))
        await cluster.grain(old, "a", timeout=30).refund.start(credit)
        await cluster.publisher().publish("credits", event(credit))

    assert found(await site.check(release(CentsStoredAsAmount)[0])) == []
    assert ("account.quote.credit.cents", "moved", 0) in found(await site.check(release(AliasedCents)[0]))
    new, _ = release(Cents)
    counts = {"Credited.credit.amount": 1, "account.credit.credit.amount": 1, "account.refund.credit.amount": 2}
    assert found(await site.check(new)) == [(name, "renamed", count) for name, count in counts.items()]
    assert await site.refusals_of(new) == list(counts), "no job calls `quote`"


@pytest.mark.gate
async def test_renamed_class_and_state_and_new_key_type(site):
    await store(site, grain_with(paid=StateMap(str, int)), lambda grain: grain.paid.put("7", 1))

    assert found(await site.check(grain_with("wallet", paid=StateMap(str, int)))) == [("account", "renamed", 1)]
    assert found(await site.check(grain_with(bills=StateMap(str, int)))) == [("account.paid", "renamed", 1)]
    assert found(await site.check(grain_with(paid=StateMap(int, int)))) == [("account.paid", "keys", 1)]
    assert found(await site.check(grain_with(paid=State(dict[str, int])))) == [("account.paid", "form", 1)]
    assert found(await site.check(grain_with(bills=StateMap(str, int, name="paid")))) == []


@pytest.mark.gate
async def test_migration_beside_write_behind_loses_nothing(site):
    def release(**options):
        return grain_with(options={"transactional": False}, total=State(int, default=0, **options))

    def add(grain):
        grain.total.value += 1
        grain.total.save_later(within=60)

    await store(site, release(), lambda grain: grain.total.save(5))
    new, calls = release(upgrade=to_cents), 0
    async with site.running(new) as cluster:
        migration = asyncio.create_task(site.migrate(new))
        while not migration.done():
            await inside(cluster, new, "a", add)
            calls += 1
            await asyncio.sleep(0)
        assert found(await migration) == []

    assert await read(site, release(version=2), lambda grain: grain.total.value) == 500 + calls


@pytest.mark.gate
async def test_doctor_repeats_the_warning(site):
    async def warned(cls):
        return [one.found.split(":")[0] for one in await examine(site.address(cls)) if one.check == "stored data"]

    await store(site, account(100), lambda grain: grain.owner.save("Ada"))

    assert (await warned(account(100)), await warned(account(0))) == ([], ["account.credits"])
    await site.deploy_unchecked(account(0))
    async with site.running(account(0)):
        assert await warned(account(100)) == ["account.credits"]


@pytest.mark.slow
async def test_restored_backup_brings_its_schemas(site, tmp_path):
    await store(site, account(100), lambda grain: grain.owner.save("Ada"))
    exported, _ = await _export(site.address(account(100)), tmp_path / "backup", "", "")
    target = Site(**site.database)
    assert await target.warnings_of(account(0)) == []

    imported, *_ = await _import(target.address(account(0)), tmp_path / "backup", "", 1)

    assert (exported.grains, imported.grains, imported.others) == (1, 1, [])
    assert await target.warnings_of(account(0)) == ["account.credits"]


class Buyer(Grain):
    async def pay(self) -> None: ...


@pytest.mark.gate
async def test_references_load(site):
    async def bill(self, buyer: Buyer) -> None: ...

    async def fill(grain):
        grain.buyer.value = grain.context.cluster.grain(Buyer, "ada")
        await grain.outbox.call_later(3600, grain.bill, grain.buyer.value)

    await store(site, cls := grain_with(buyer=State(Buyer), bill=bill), fill)

    assert found(await site.check(cls)) == []


@pytest.mark.gate
async def test_advice_works_after_a_rollback(site):
    await store(site, account(100), lambda grain: grain.owner.save("Ada"))
    await site.deploy_unchecked(account(0))

    async with site.running(account(100)):
        result = await site.migrate(account(100), stores_defaults=True)

    assert (found(result), result.writes) == ([], 1)


@pytest.mark.gate
async def test_data_that_is_older_than_the_record(site):
    async def fill(grain):
        grain.total.value, grain.name.value = 5, "Ada"
        await grain.calls.put(1, "hello")

    await store(site, grain_with(total=State(int), name=State(str), calls=StateMap(int, str)), fill)
    await site.forget_schemas()
    new = grain_with(total=State(int, version=2), owner=State(str))

    async with site.running(new):
        result = await site.migrate(new)
        assert found(result) == [("account.name", "renamed", 1), ("account.total", "upgrade", 1)]
        assert (result.writes, result.removed) == (0, {"account.calls": 1})
        await site.migrate(new, accept=["account.name", "account.total"])
        assert found(await site.migrate(new, erases=True)) == []
        assert (await site.check(new)).removed == {}


async def test_upgrade_that_drops_a_field_is_not_stored(site):
    def upgrade(old: Note) -> NoteWithId:
        return NoteWithId(old.text)

    await store(site, grain_with(note=State(NoteWithId)), lambda grain: grain.note.save(NoteWithId("a")))

    result = await site.migrate(grain_with(note=State(NoteWithId, upgrade=upgrade)))

    assert (found(result), result.writes) == ([("account.note.id", "changed", 1)], 0)


@pytest.mark.gate
async def test_new_default_of_a_factory_that_a_grain_has_never_stored(site):
    def release(quota):
        plan = make_dataclass("Plan", [("quota", int, quota)])
        return grain_with(owner=State(str), plan=State(plan, default_factory=plan))

    await store(site, grain_with(owner=State(str)), lambda grain: grain.owner.save("Ada"))

    assert [await site.refusals_of(release(quota)) for quota in (100, 0)] == [[], ["account.plan"]]
    assert found(await site.check(release(0))) == [("account.plan", "default", 1)]


@pytest.mark.gate
async def test_renamed_field_of_a_step_result(site):
    ended = []

    def release(cls):
        async def quote() -> cls:
            return cls(amount=500)

        async def refund(self) -> None:
            await workflow.step("quote", quote)
            await workflow.step("end", lambda: ended.append(True))
            await asyncio.sleep(3600)

        return grain_with(total=State(int), refund=workflow(refund))

    async with site.running(old := release(Dollars)) as cluster:
        await cluster.grain(old, "a", timeout=30).refund.start()
        await until(lambda: ended)

    assert found(await site.check(release(AliasedCents))) == []
    assert found(await site.check(release(Cents))) == [("account.refund", "renamed", 1)]


@pytest.mark.gate
async def test_upgrade_function_for_a_migrated_version_is_reported(site):
    def release(**options):
        return grain_with(total=State(int, default=0, **options))

    await store(site, release(), lambda grain: grain.total.save(5))
    async with site.running(release(upgrade=to_cents)):
        await site.migrate(release(upgrade=to_cents))
    assert await site.warnings_of(release(version=2)) == []

    assert found(await site.check(release(upgrade={2: to_cents}))) == []
    mistaken = release(version=3, upgrade=to_cents)
    assert await site.refusals_of(mistaken) == ["account.total"]
    await site.deploy_unchecked(mistaken)
    async with site.running(mistaken):
        result = await site.migrate(mistaken)
    assert (found(result), result.writes) == ([("account.total", "reinterpreted", 1)], 0)
    assert site.warnings == ["account.total"]


@pytest.mark.gate
@pytest.mark.parametrize(("alias", "asks"), [("Amount", True), (AliasChoices("amount", "Amount"), False)])
async def test_migration_asks_before_it_stores_a_new_alias(site, alias, asks):
    class Aliased(BaseModel):
        reason: str = ""
        amount: int = Field(0, validation_alias=alias)

    await store(site, grain_with(credit=State(Dollars)), lambda grain: grain.credit.save(Dollars(amount=5)))
    await site.migrate(cls := grain_with(credit=State(Aliased)), accept=["account.credit.amount"] if asks else [])
    async with site.running(cls):
        await site.migrate(cls)

    assert bool(site.questions) == asks


async def test_kind_without_states_needs_no_recorded_schema(site):
    class Hold(Grain, transactional=True):
        async def place(self) -> None:
            await self.outbox.call_later(timedelta(days=1), self.release)

        async def release(self) -> None: ...

    async with site.running(Hold) as cluster:
        await cluster.grain(Hold, "a").place()

    result = await site.check(Hold)

    assert (result.grains, result.unchecked) == (1, [])
