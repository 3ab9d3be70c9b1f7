"""A grain class that is redefined while its cluster runs, as in a notebook."""

import msgspec
import pytest

from dbgrains import Cluster, Grain


def run_cell(*fields):
    order = msgspec.defstruct("Order", [("item", str), *fields])

    class Book(Grain):
        async def place(self, wanted: order) -> str:
            return wanted.item

    return Book, order


@pytest.mark.parametrize("new_fields", [[], [("count", int, 1)]])
async def test_changed_types_warn_once(new_fields, caplog):
    async with Cluster("notebook", kinds=[run_cell()[0]]) as cluster:
        book, order = run_cell(*new_fields)

        assert [await cluster.grain(book, name).place(order("tea")) for name in "ab"] == ["tea", "tea"]

    assert caplog.text.count("grain class has changed") == len(new_fields)
