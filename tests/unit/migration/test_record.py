"""The size of the record, and what it still knows after many deployments."""

import dataclasses
from datetime import datetime, timedelta

import pydantic
import pytest

from dbgrains import Cluster, State
from dbgrains.migration.schemas.program import describe
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.record import Record
from tests.support.migration import grain_with


def start(entries, *kinds):
    """Returns the entries after the start of a member, and the paths that it warns of."""
    review = ProgramReview(describe(Cluster("record", kinds=kinds)), Record(entries))
    return review.record.entries(), sorted(risk.path for risk in review.warnings)


def size_of(entries):
    return sum(len(name) + len(data) for name, data in entries.items())


def linked_kinds(**product_fields):
    """Six models that each refer to all others, and a kind for each."""
    names = ["Product", *(f"Model{number}" for number in range(5))]
    links = {name.lower(): (f"{name} | None", None) for name in names}
    models = {
        name: pydantic.create_model(name, id=(int, 0), **links, **(product_fields if name == "Product" else {}))
        for name in names
    }
    for model in models.values():
        model.model_rebuild(_types_namespace=models)
    return [grain_with(name.lower(), data=State(model)) for name, model in models.items()]


def data_with(**defaults):
    fields = [(name, type(default), default) for name, default in defaults.items()]
    return grain_with(data=State(dataclasses.make_dataclass("Data", fields)))


def test_each_class_is_stored_once():
    entries, _ = start({}, *linked_kinds())

    assert sum(b'"name":"model4"' in data for data in entries.values()) == 1, "the six classes have the same fields"
    assert size_of(entries) < 6000


def test_edit_of_a_linked_class_has_few_names():
    entries, _ = start({}, *linked_kinds(amount=(int, 0)))

    _, warnings = start(entries, *linked_kinds(cents=(int, 0)))

    assert "product.data.amount" in warnings
    assert len(warnings) <= 6 * 3


def test_restart_of_the_same_code_changes_nothing():
    entries, _ = start({}, *linked_kinds())

    assert start(entries, *linked_kinds()) == (entries, [])


def test_renamed_class_of_a_field_is_no_deployment():
    def release(name):
        return grain_with(data=State(dataclasses.make_dataclass(name, [("a", int, 0)])))

    entries, _ = start({}, release("Old"))

    assert start(entries, release("New")) == (entries, [])


@pytest.mark.gate
def test_hundred_deployments_keep_the_record_small_and_forget_nothing():
    entries, _ = start({}, data_with(amount=0))
    fields = {"cents": 0}
    for number in range(100):
        entries, warnings = start(entries, data_with(**fields))
        assert warnings == ["account.data.amount"]
        fields[f"field{number}"] = 0

    assert len(entries) <= 14
    assert start(entries, data_with(**fields | {"field50": 1}))[1] == ["account.data.amount", "account.data.field50"]


@pytest.mark.slow
def test_thousand_restarts_with_a_varying_default_keep_the_record_small():
    entries, sizes = {}, set()
    for number in range(1000):
        entries, warnings = start(entries, data_with(created=datetime(2027, 1, 1) + timedelta(seconds=number)))
        assert not warnings
        sizes.add(len(entries))

    assert max(sizes) == 12, "five schemas, their classes, that of the method, and the lineage"


def test_removal_and_addition_stay_apart_after_many_deployments():
    entries = {}
    for fields in ({"kept": 0, "old": 0}, {"kept": 0}, *({"kept": 0, "new": 0, "version": n} for n in range(10))):
        entries, warnings = start(entries, data_with(**fields))

    assert "account.data.old" not in warnings


def test_schema_whose_class_was_removed_concurrently_is_recorded_again():
    entries, _ = start({}, data_with(a=0))
    damaged = {name: data for name, data in entries.items() if not name.startswith("class ")}

    assert start(damaged, data_with(a=0)) == (entries, [])


async def test_entry_of_a_later_release_stays():
    class Store(dict):
        async def write(self, changes):
            self.update(changes)

    store, record = Store(), Record({"future 1": b"{}"})

    await record.save(store)

    assert not store
