"""Moved data, questions, upgrade functions and silence, on real databases."""

import enum
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import date

import pytest

from dbgrains import ConfigError, State, StateIndex, StateList
from tests.support.migration import found, grain_with, inside

pytestmark = pytest.mark.timeout(120)


def data_with(**defaults):
    return make_dataclass("Data", [(name, type(default), default) for name, default in defaults.items()], frozen=True)


async def store(site, cls, **values):
    def assign(grain):
        for name, value in values.items():
            getattr(grain, name).value = value

    async with site.running(cls) as cluster:
        await inside(cluster, cls, "a", assign)


def asked(result):
    return [(one.name, one.count) for one in result.questions]


@pytest.mark.gate
async def test_gathered_states_are_a_finding_until_each_is_accepted(site):
    await store(site, grain_with(tenant=State(str), status=State(str)), tenant="acme", status="paid")
    gathered = grain_with(data=State(data_with(tenant="", status="open")))
    later = grain_with(data=State(data_with(tenant="", status="open", note="")))
    both = [("account.status", "renamed", 1), ("account.tenant", "renamed", 1)]

    assert found(await site.check(gathered)) == both
    assert await site.refusals_of(gathered) == ["account.status", "account.tenant"]
    await site.deploy_unchecked(gathered)
    assert await site.warnings_of(gathered) == await site.refusals_of(later) == ["account.status", "account.tenant"]
    assert found(await site.migrate(later)) == both
    with pytest.raises(ConfigError, match=r"moved to account\.data"):
        await site.migrate(later, erases=True)
    await site.migrate(later, accept=["account.tenant"])

    assert found(await site.check(later)) == [("account.status", "renamed", 1)]


@pytest.mark.gate
async def test_field_that_becomes_a_state_is_not_carried_by_an_upgrade(site):
    old, new = data_with(title="", tags=("a",)), data_with(title="")

    def upgrade(value: old) -> new:
        return new(value.title)

    await store(site, grain_with(data=State(old)), data=old("x", ("b",)))

    for options in ({}, {"upgrade": upgrade}):
        result = await site.check(grain_with(data=State(new, **options), tags=StateList(str, maxlen=9)))
        assert found(result) == [("account.data.tags", "renamed", 1)]


@pytest.mark.gate
async def test_upgrade_that_carries_a_field_is_no_finding(site):
    address = data_with(city="")
    old, new = data_with(city=""), data_with(address=address())

    def upgrade(value: old) -> new:
        return new(address(value.city))

    await store(site, grain_with(data=State(old)), data=old("Oslo"))

    assert found(await site.check(grain_with(data=State(new)))) == [("account.data.city", "renamed", 1)]
    result = await site.check(grain_with(data=State(new, upgrade=upgrade)))
    assert (found(result), asked(result)) == ([], [])


@pytest.mark.gate
async def test_unrelated_removal_is_a_question_until_it_is_accepted_or_erased(site):
    old = data_with(fax="", pager=0)
    new = grain_with(data=State(data_with(born=date.min)))
    await store(site, grain_with(data=State(old)), data=old("555", 7))

    async with site.running(new):
        assert site.warnings == []
        result = await site.migrate(new)
        assert (result.has_problem, result.writes) == (False, 1)
        assert asked(await site.check(new)) == [("account.data.fax", 1), ("account.data.pager", 1)]
        await site.migrate(new, accept=["account.data.fax"])
        assert asked(await site.check(new)) == [("account.data.pager", 1)]
        erased = (await site.migrate(new, erases=True)).erased

    assert erased == {"account.data.fax": 1, "account.data.pager": 1}
    assert "account.data.fax in 1 value, account.data.pager in 1 value" in site.questions[-1]
    result = await site.check(new)
    assert (asked(result), result.removed) == ([], {})


@pytest.mark.gate
async def test_name_of_a_finding_accepts_no_other(site):
    old = data_with(seats=0)
    await store(site, grain_with(owner=State(str), plan=State(old)), plan=old(5))
    async with site.running(cls := grain_with(owner=State(str), plan=State(old))) as cluster:
        await inside(cluster, cls, "b", lambda grain: grain.owner.save("Ben"))
    new = data_with(users=0)
    edited = grain_with(owner=State(str), plan=State(new, default=new()))

    assert found(await site.check(edited, accept=["account.plan"])) == [("account.plan.seats", "renamed", 1)]
    assert found(await site.check(edited, accept=["account"])) == []


@pytest.mark.gate
async def test_state_without_a_finding_of_its_own_accepts_those_inside_it_with_a_note(site):
    old, new = data_with(seats=0, price=1), data_with(users=0, price=2)
    await store(site, grain_with(plan=State(old, default=old())), plan=old(5))
    await site.deploy_unchecked(edited := grain_with(plan=State(new, default=new())))

    result = await site.check(edited, accept=["account.plan"])

    assert found(result) == []
    assert [note.split()[0] for note in result.notes] == ["account.plan.seats"]


@pytest.mark.gate
async def test_renamed_class_is_a_finding_until_it_is_accepted(site):
    await store(site, grain_with("wallet", balance=State(int)), balance=500)
    purse = grain_with("purse", balance=State(int))
    await site.deploy_unchecked(purse)
    await store(site, purse, balance=0)

    assert found(await site.migrate(purse)) == [("wallet", "renamed", 1)]
    await site.migrate(purse, accept=["wallet"])

    assert found(await site.check(purse)) == []


@pytest.mark.gate
async def test_kind_of_another_service_is_no_renamed_class(site):
    order, user = data_with(sku="", count=0, total=0), data_with(email="", total=0)
    await store(site, grain_with("order", data=State(order)), data=order())

    assert found(await site.check(grain_with("user", data=State(user)))) == []


@dataclass
class Line:
    price: int
    discount: int = 0


@dataclass
class Order:
    lines: list[Line]
    notes: list[str] = field(default_factory=list)

    def without_notes(self):
        return Order(self.lines, notes=[])


def forgets_discount(old: Order) -> Order:
    return Order([Line(100 * line.price) for line in old.lines], old.notes)


def forgets_notes(old: Order) -> Order:
    return Order(old.lines)


def keeps_all(old: Order) -> Order:
    return replace(old, lines=[replace(line, price=100 * line.price) for line in old.lines])


def without_discount(line):
    return replace(line, discount=0)


def ends_discounts(old: Order) -> Order:
    return replace(old, lines=list(map(without_discount, old.lines)))


def ends_notes(old: Order) -> Order:
    return old.without_notes()


def mentions_notes(old: Order) -> Order:
    return Order(old.lines, old.notes)


@pytest.mark.gate
async def test_upgrade_that_resets_a_field_is_not_stored(site):
    await store(site, grain_with(order=State(Order)), order=Order([Line(5, 1)], ["ring twice"]))

    async def reset_by(upgrade):
        return [name for name, *_ in found(await site.check(grain_with(order=State(Order, upgrade=upgrade))))]

    assert await reset_by(forgets_discount) == ["account.order.lines[].discount"]
    assert await reset_by({1: mentions_notes, 2: forgets_notes}) == ["account.order.notes"]
    assert await reset_by(keeps_all) == await reset_by({1: ends_discounts, 2: keeps_all}) == []
    assert await reset_by(ends_notes) == []
    async with site.running(cls := grain_with(order=State(Order, upgrade=forgets_notes))):
        assert (await site.migrate(cls)).writes == 0
        assert (await site.migrate(cls, accept=["account.order.notes"])).writes == 1


@pytest.mark.gate
async def test_upgrade_that_computes_a_default_without_naming_the_field_is_no_finding(site):
    old, new = data_with(note="", cents=0), data_with(note="none", cents=0)

    def upgrade(value: old) -> new:
        return new(*(item or "none" if isinstance(item, str) else item // 100 for item in vars(value).values()))

    await store(site, grain_with(data=State(old)), data=old("", 5))

    result = await site.check(grain_with(data=State(new, upgrade=upgrade)))

    assert (found(result), asked(result)) == ([], [])


@pytest.mark.gate
async def test_upgrade_that_ignores_a_renamed_or_mentioned_field_is_a_question(site):
    old = data_with(name="", amount=0, email="")
    new = data_with(first="", cents=0, email="", has_email=False)

    def upgrade(value: old) -> new:
        return new(value.name.title(), has_email=bool(value.email))

    await store(site, grain_with(data=State(old)), data=old("ada", 500, "ada@example.com"))

    result = await site.check(grain_with(data=State(new, upgrade=upgrade)))

    assert (found(result), asked(result)) == ([], [("account.data.amount", 1), ("account.data.email", 1)])


async def test_classes_that_share_only_an_id_are_a_question(site):
    coupon = data_with(id=0, code="", percent=0)
    await store(site, grain_with(coupon=State(coupon)), coupon=coupon(1, "x", 5))

    result = await site.check(grain_with(devices=StateList(data_with(id=0, model=""), maxlen=9)))

    assert (found(result), asked(result)) == ([], [("account.coupon", 1)])


@pytest.mark.gate
async def test_replaced_upgrade_function_needs_acceptance(site):
    await store(site, grain_with(order=State(Order, upgrade=keeps_all)), order=Order([]))
    replaced = grain_with(order=State(Order, upgrade=mentions_notes))

    [finding] = (await site.check(replaced)).findings
    assert "upgrade={1: keeps_all, 2: mentions_notes}. A mere rename needs only --accept" in finding.remedy
    await site.migrate(replaced, accept=[finding.name])

    assert (found(await site.check(replaced)), await site.warnings_of(replaced)) == ([], [])


async def test_upgrade_of_an_indexed_field_names_its_index(site):
    def to_cents(old: Line) -> Line:
        return replace(old, price=100 * old.price)

    def release(**options):
        line = State(Line, **options)
        return grain_with(line=line, cheapest=StateIndex(line, "price"), reduced=StateIndex(line, "discount"))

    await store(site, release(), line=Line(5))

    result = await site.check(release(upgrade=to_cents))

    [note] = result.notes
    assert ("index cheapest" in note, "new name" in note, result.has_problem) == (True, True, False)


@pytest.mark.gate
async def test_member_is_silent_about_a_kind_without_data(site):
    def release(*names):
        return grain_with(data=State(make_dataclass("Data", [(name, str) for name in names])), count=State(int))

    assert [await site.warnings_of(cls) for cls in (release("a"), release("a", "b"))] == [[], []]
    await store(site, release("a", "b"), count=1)

    assert await site.warnings_of(release("a", "b")) == [], "the data is from this code"
    assert await site.warnings_of(release("a", "b", "c")) == ["account.data.c"]


@pytest.mark.gate
async def test_member_advises_the_check_for_an_edit_that_may_be_harmless(site):
    await store(site, grain_with(status=State(str)), status="open")
    new = grain_with(status=State(enum.StrEnum("Status", "open")))

    async with site.running(new):
        [advice] = site.advice
        assert ("migrate --check" in advice, "upgrade=" in advice) == (True, False)
        assert found(await site.migrate(new)) == []

    assert await site.warnings_of(new) == []
