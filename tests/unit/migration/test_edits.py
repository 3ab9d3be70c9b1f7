"""Which edits are reported. Random ones are judged by loading real values with the old and the new class."""

import dataclasses
import enum
import random
from collections import defaultdict
from datetime import date
from decimal import Decimal
from typing import Annotated, Literal, NamedTuple, TypedDict
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from dbgrains import Cluster, State, StateList
from dbgrains.errors import StorageCorruptError
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.state_check import StateCheck
from dbgrains.migration.schemas.program import describe
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.record import Record
from tests.support.migration import grain_with

REQUIRED, GENERATED = object(), object()

VALUES = {
    int: [1, 2, -7],
    float: [0.5, 2.25, -1.5],
    str: ["a", "12", "open"],
    bool: [True, False],
    date: [date(2026, 1, 2), date(2027, 3, 4)],
    Decimal: [Decimal("1.10"), Decimal("2.35")],
    int | None: [None, 3, 4],
    Literal["open", "shut"]: ["open", "shut"],
    Literal["open", "shut", "late"]: ["late", "shut"],
    tuple[int, ...]: [(1, 1), (2,)],
    frozenset[int]: [frozenset({1, 9}), frozenset({2})],
}
WIDER = {int: int | None, Literal["open", "shut"]: Literal["open", "shut", "late"]}


class Spec(NamedTuple):
    type: object
    default: object
    origin: str
    """The field's first name, which a rename keeps."""


def class_of(fields, is_model):
    declare = pydantic.Field if is_model else dataclasses.field

    def options(default):
        return (
            {} if default is REQUIRED else {"default_factory": uuid4} if default is GENERATED else {"default": default}
        )

    declared = {name: (one.type, declare(**options(one.default))) for name, one in fields.items()}
    if is_model:
        return pydantic.create_model("Data", **declared)
    return dataclasses.make_dataclass("Data", [(name, *one) for name, one in declared.items()], kw_only=True)


def edited(rng, fields, new_name):
    """Apply one random edit. Also returns whether the manual calls it safe."""
    name, annotation = rng.choice(sorted(fields)), rng.choice(list(VALUES))
    one, others, value = fields[name], {k: v for k, v in fields.items() if k != name}, rng.choice(VALUES[annotation])
    safe = [
        fields | {new_name: Spec(annotation, value, new_name)},
        others,
        dict(reversed(fields.items())),
        fields | {name: one._replace(type=WIDER.get(one.type, one.type))},
    ]
    unsafe = [
        fields | {new_name: Spec(annotation, REQUIRED, new_name)},
        fields | {new_name: Spec(UUID, GENERATED, new_name)},
        others | {new_name: one},
        fields | {name: one._replace(type=annotation, default=value)},
        fields | {name: one._replace(default=rng.choice([REQUIRED, *VALUES[one.type]]))},
    ]
    return (rng.choice(safe), True) if rng.random() < 0.6 else (rng.choice(unsafe), False)


def deploy(record, cls):
    """Returns the check of a starting member, and the names that it warns of."""
    program = Cluster("edits", kinds=[cls])
    review = ProgramReview(describe(program), record)
    assert not review.failures
    return ProgramCheck(program, review), sorted({risk.path for risk in review.warnings})


def findings_in(check, cls, payloads):
    states = StateCheck(check, "account", None)
    for payload in payloads:
        states.check_values("account/a", StoredValues(1, {"data": payload}))
    check.report_deployment_risks(refusals=())
    return check.report.findings


@pytest.mark.gate
@pytest.mark.parametrize("first_seed", range(0, 240, 60))
def test_random_edits(first_seed):
    outcomes = set()
    for seed in range(first_seed, first_seed + 60):
        try:
            outcomes.update(deploy_random_edits(random.Random(seed)))
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise

    assert outcomes >= {"safe", "damaging"}


def deploy_random_edits(rng):
    nest, wrap, unwrap = rng.choice(
        [
            (lambda cls: cls, lambda one: one, lambda one: one),
            (lambda cls: dict[str, list[cls | None]], lambda one: {"k": [None, one]}, lambda one: one["k"][1]),
        ]
    )
    types = rng.choices(list(VALUES), k=6)
    fields = {f"f{n}": Spec(one, rng.choice([REQUIRED, *VALUES[one]]), f"f{n}") for n, one in enumerate(types)}
    record, deployed, shown, is_safe = Record({}), [], {}, True

    def load(payload):
        try:
            value = unwrap(cls.data._codec.decode(payload))
        except StorageCorruptError:
            return None
        return {one.origin: getattr(value, name) for name, one in fields.items()}

    def is_same(before, now):
        """A date that becomes its own string, or a set its tuple, has the same data."""
        same = (
            msgspec.to_builtins(now[k]) == msgspec.to_builtins(v) or now[k] == v for k, v in before.items() if k in now
        )
        return now is not None and all(same)

    for release in range(6):
        data = class_of(fields, is_model=rng.random() < 0.5)
        cls = grain_with(data=State(nest(data)))
        check, warnings = deploy(record, cls)
        if record.histories["account"].entries[-1].is_rolled_back:
            return  # undoing an addition is a rollback, after which another addition may be its rename
        findings = findings_in(check, cls, shown)
        if any(
            not is_same(before, load(payload)) or load(payload) != load(payload) for payload, before in shown.items()
        ):
            assert not is_safe
            assert warnings
            assert findings
            yield "damaging"
        if not is_safe:
            return
        assert (warnings, findings) == ([], [])
        assert not deployed or deploy(record, deployed[-1])[1] == [], "a rollback"
        assert deploy(record, cls)[1] == []
        yield "safe"
        deployed.append(cls)
        values = [data(**{name: rng.choice(VALUES[one.type]) for name, one in fields.items()}) for _ in range(3)]
        shown = {payload: load(payload) for payload in (*shown, *(cls.data._codec.encode(wrap(one)) for one in values))}
        fields, is_safe = edited(rng, fields, f"new{release}")


PLACES = ("state", "first", "first.inner", "second")
"""Where a field can be: in a state of its own, in one of two states, or in a nested class."""


def kind_with(places, is_model, upgrade=None):
    """A kind whose int fields are at these places, by name. Also returns a function that builds its values."""

    def names_at(place):
        return [name for name, at in places.items() if at == place]

    def class_at(place, **nested):
        return class_of({name: Spec(int, 0, name) for name in names_at(place)} | nested, is_model)

    inner = class_at("first.inner")
    first, second = class_at("first", inner=Spec(inner | None, None, "inner")), class_at("second")

    def build(numbers):
        def at(place):
            return {name: numbers[name] for name in names_at(place) if name in numbers}

        return {
            "first": first(**at("first"), inner=inner(**at("first.inner"))),
            "second": second(**at("second")),
            **at("state"),
        }

    options = {} if upgrade is None else {"upgrade": lambda old: build(upgrade(old))["first"]}
    states = {name: State(int, default=0) for name in names_at("state")}
    return grain_with(first=State(first, **options), second=State(second), **states), build


def findings_after(old, values, new):
    record = Record({})
    deploy(record, old)
    check, _ = deploy(record, new)
    stored = {name: getattr(old, name)._codec.encode(value) for name, value in values.items()}
    StateCheck(check, "account", None).check_values("account/a", StoredValues(1, stored))
    return sorted(finding.name.rpartition(".")[2] for finding in check.report.findings)


def test_field_that_moves_into_the_items_of_a_new_list_is_a_finding():
    old = dataclasses.make_dataclass("Data", [("sku", str, "")])
    line = dataclasses.make_dataclass("Line", [("sku", str, "")])
    new = dataclasses.make_dataclass("Data", [("lines", list[line], dataclasses.field(default_factory=list))])

    assert findings_after(grain_with(data=State(old)), {"data": old("tea")}, grain_with(data=State(new))) == ["sku"]


@pytest.mark.gate
@pytest.mark.parametrize("first_seed", [0, 50])
def test_random_moves(first_seed):
    for seed in range(first_seed, first_seed + 50):
        rng = random.Random(seed)
        before = {f"{letter}_field": rng.choice(PLACES) for letter in "abcde"}
        after = before | {name: rng.choice(PLACES) for name in rng.sample(sorted(before), 2)}
        (old, build), (new, _) = (kind_with(places, rng.random() < 0.5) for places in (before, after))

        findings = findings_after(old, build({name: rng.randint(1, 99) for name in before}), new)

        assert findings == [name for name in before if before[name] != after[name]], f"seed {seed}"


@pytest.mark.gate
@pytest.mark.parametrize("first_seed", [0, 50])
def test_random_upgrade_functions(first_seed):
    for seed in range(first_seed, first_seed + 50):
        rng = random.Random(seed)
        places = {f"{letter}_field": rng.choice(["first", "first.inner"]) for letter in "abcde"}
        numbers = {name: rng.randrange(3) for name in places}
        forgotten, factor, is_model = rng.sample(sorted(places), rng.randrange(3)), rng.choice([1, 100]), seed % 2

        def upgrade(old, forgotten=forgotten, factor=factor, places=places):
            flat = old | old["inner"]
            return {name: flat[name] * factor for name in places if name in flat and name not in forgotten}

        (old, build), (new, _) = kind_with(places, is_model), kind_with(places, is_model, upgrade)

        findings = findings_after(old, build(numbers), new)

        assert findings == sorted(name for name in forgotten if numbers[name]), f"seed {seed}"


def test_replaced_recursive_field_is_compared():
    class Reply(pydantic.BaseModel):
        body: int = 0

    flat = pydantic.create_model("Thread", body=(str, ""), replies=(list[Reply], []))
    for releases, path in [((Thread, flat), "account.data.replies[].body"), ((flat, Thread), "account.data.body")]:
        record = Record({})
        *_, (_, warnings) = (deploy(record, grain_with(data=State(cls))) for cls in releases)
        assert path in warnings


def data_with(**defaults):
    return dataclasses.make_dataclass("Data", [(name, type(one), one) for name, one in defaults.items()])


def with_factory(factory):
    return dataclasses.make_dataclass("Data", [("a", int, 0), ("b", dict, dataclasses.field(default_factory=factory))])


def limited(**limits):
    return pydantic.create_model("Data", a=(Annotated[str, pydantic.Field(**limits)] | None, None))


def with_own_default(cls):
    return State(cls, default=cls())


def payment(**card):
    return msgspec.defstruct("Card", list(card.items()), tag=True) | msgspec.defstruct("Cash", [], tag=True)


def never():
    raise AssertionError("a factory was called")


@pytest.mark.parametrize(
    ("releases", "names"),
    [
        ([State(int, default=0), State(float, default=0.0)], []),
        ([State(list[int], default=[]), State(list[int], default_factory=list)], []),
        ([State(list[int], default_factory=list), State(list[int], default=[1])], [""]),
        ([State(list[int], default=[]), State(list[int], default_factory=lambda: [1])], [""]),
        ([State(list[int], default=[1]), State(list[int], default_factory=lambda: [1])], []),
        ([State(data_with(a=0)), *(State(with_factory(one)) for one in (lambda: {1: 2}, lambda: {1: 3}))], [".b"]),
        ([State(int), State(int, default=0)], [""]),
        ([State(str), State(bytes)], [""]),
        ([State(list[int]), State(set[int])], [""]),
        ([State(list[int]), StateList(int, maxlen=5)], [""]),
        ([StateList(int, maxlen=9), StateList(int, maxlen=5)], [""]),
        ([State(int, upgrade=abs), State(int, version=2)], [""]),
        ([State(int, upgrade=abs), State(int)], [""]),
        ([State(int), State(str, upgrade=str)], []),
        ([with_own_default(data_with(a=1)), with_own_default(data_with(a=1, b=2))], []),
        ([with_own_default(data_with(a=1)), with_own_default(data_with(a=2))], [""]),
        ([State(data_with(a=1)), State(data_with(a=2))], []),
        ([State(data_with(a=0)), State(with_factory(lambda: defaultdict(list)))], []),
        ([State(data_with(a=0)), State(with_factory(never))], [".b"]),
        ([State(data_with(a=1)), State(data_with(b="x"))], []),
        ([State(data_with(tag="")), State(data_with(tags=()))], [".tag"]),
        ([State(data_with(a=0)), State(with_factory(lambda: dict(WIDER)))], []),
        pytest.param(
            [State(data_with(a=1)), State(attrs.make_class("Data", {"a": attrs.field(), "b": attrs.field()}))],
            [".b"],
            marks=pytest.mark.skipif(msgspec.__version__.startswith("0.21."), reason="msgspec needs annotations"),
        ),
        ([State(limited(max_length=5)), State(limited(max_length=10))], []),
        ([State(limited(max_length=5)), State(limited(pattern="@"))], [".a"]),
        ([State(enum.Enum("E", "a b")), State(enum.Enum("E", "a renamed c"))], []),
        ([State(enum.Enum("E", "a b")), State(enum.Enum("E", "a new b"))], [""]),
        ([State(NamedTuple("P", [("x", int), ("y", int)])), State(NamedTuple("P", [("y", int), ("x", int)]))], [""]),
        ([State(payment(a=int)), State(payment(a=int, b=int))], [".b"]),
    ],
)
def test_warnings(releases, names):
    record = Record({})

    *_, (_, warnings) = (deploy(record, grain_with(data=state)) for state in releases)

    assert warnings == [f"account.data{name}" for name in names]


def credit_with(name, *aliases, **config):
    field = pydantic.Field(0, validation_alias=pydantic.AliasChoices(*aliases) if aliases else None)
    return pydantic.create_model("Credit", __config__=pydantic.ConfigDict(**config), **{name: (int, field)})


@pytest.mark.parametrize(
    ("releases", "is_lost"),
    [
        ([credit_with("cents", "amount", "cents")], False),
        ([credit_with("cents", "amount", "cents"), credit_with("cents", "cents", "amount")], False),
        ([credit_with("cents", "cents", "amount")], True),
        ([credit_with("cents", "amount", "cents", populate_by_name=True)], True),
        ([credit_with(name, "amount", "cents", populate_by_name=True) for name in ("amount", "cents")], False),
        ([credit_with("amount", alias_generator=str.upper)], True),
        ([credit_with("amount", alias_generator=str.upper, populate_by_name=True)], False),
    ],
)
def test_key_that_the_deployed_code_does_not_read(releases, is_lost):
    record, stored = Record({}), msgspec.msgpack.encode({"amount": 500})
    *earlier, new = (grain_with(data=State(model)) for model in (credit_with("amount"), *releases))
    assert [deploy(record, cls)[1] for cls in earlier] == [[]] * len(earlier)

    check, warnings = deploy(record, new)

    [(_, read_back)] = earlier[-1].data._codec.decode(new.data._codec.encode(new.data._codec.decode(stored)))
    assert read_back == (0 if is_lost else 500)
    assert (bool(warnings), [one.cause for one in findings_in(check, new, [stored])]) == (is_lost, ["moved"] * is_lost)
    assert len(findings_in(deploy(record, new)[0], new, [stored])) == is_lost, "a canary does not end it"


@pytest.mark.parametrize(
    ("item", "paths"),
    [
        (data_with(points=0), []),
        (data_with(points=0, bonus=""), []),
        (data_with(score=0), ["account.data[].points"]),
        (str, ["account.data[]"]),
    ],
)
def test_edit_of_the_extra_items_of_a_typed_dict(item, paths):
    old, new = (
        grain_with(data=State(TypedDict("Scores", {"game": str}, extra_items=one)))
        for one in (data_with(points=0), item)
    )
    record, stored = Record({}), msgspec.msgpack.encode({"game": "go", "ada": {"points": 3}})
    deploy(record, old)

    check, warnings = deploy(record, new)

    assert (warnings, bool(findings_in(check, new, [stored]))) == (paths, bool(paths))


def test_secret_default_has_no_digest():
    def schemas(secret):
        login = pydantic.create_model(
            "Login", token=(pydantic.SecretStr, secret), pin=(str, pydantic.Field(secret, repr=False))
        )
        return (
            deploy(Record({}), grain_with(data=State(login, default_factory=login)))[0].review.schemas["account"].digest
        )

    assert schemas("one") == schemas("another")


class Thread(pydantic.BaseModel):
    body: str = ""
    replies: list["Thread"] = []


def test_rename_in_nested_data_that_is_older_than_the_record():
    cls = grain_with(data=State(Thread))
    payload = msgspec.msgpack.encode({"body": "a", "replies": [{"text": "b", "replies": []}]})

    [finding] = findings_in(deploy(Record({}), cls)[0], cls, [payload])

    assert (finding.name, finding.cause) == ("account.data.text", "renamed")


def test_error_quotes_no_dict_key():
    cls = grain_with(data=State(pydantic.create_model("Data", tokens=(dict[str, int], ...))))

    [finding] = findings_in(deploy(Record({}), cls)[0], cls, [msgspec.msgpack.encode({"tokens": {"sk_1": "x"}})])

    assert "tokens.*** " in finding.consequence


def with_fields(*fields):
    return grain_with(data=State(dataclasses.make_dataclass("Data", fields)))


def test_lost_default_is_no_warning_if_all_values_have_the_field():
    deploy(record := Record({}), with_fields(("tax", int, 0)))

    assert deploy(record, with_fields(("tax", int)))[1] == []


def test_rename_with_two_candidates_stays_accepted_from_0_9_0():
    deploy(record := Record({}), with_fields(("first", str, ""), ("last", str, "")))
    record.histories["account"].entries[0].accepted.add("6af11a8db9f45fc3")  # `last`, said to be `given` now

    _, warnings = deploy(record, with_fields(("given", str, ""), ("family", str, "")))

    assert warnings == ["account.data.first"]


def test_rename_that_is_older_than_the_record_names_all_candidates():
    cls = with_fields(("given", str, ""), ("family", str, ""))

    [finding] = findings_in(deploy(Record({}), cls)[0], cls, [msgspec.msgpack.encode({"last": "Lovelace"})])

    assert "'given'" in finding.consequence
    assert "'family'" in finding.consequence
