"""The names that an editor offers on state objects and on `Reminders`."""

import pytest

from dbgrains import Cluster, Grain, State, StateList, StateMap


def offered(thing):
    return {name for name in dir(thing) if not name.startswith("_")}


class Hall(Grain, transactional=False):
    sold = State(int, default=0)
    lines = StateList(str, maxlen=3)
    seats = StateMap(str, str)

    async def names_of(self, field: str) -> set[str]:
        return offered(getattr(self, field))


@pytest.mark.parametrize(
    ("field", "names"),
    [
        ("sold", {"value", "save", "save_later", "clear"}),
        ("lines", {"append", "extend", "clear", "count", "index"}),
        ("seats", {"get", "get_many", "put", "put_many", "remove", "clear", "items", "count"}),
    ],
)
async def test_state_field_shows_only_its_api(field, names):
    async with Cluster("halls", kinds=[Hall]) as cluster:
        assert await cluster.grain(Hall, "main").names_of(field) == names

    assert offered(getattr(Hall, field)) <= {"name", "startswith"}


async def test_reminders_show_only_their_api():
    async with Cluster("halls", kinds=[Hall]) as cluster:
        assert offered(cluster.reminders) == {"pass_time", "store", "attach", "start", "stop", "detach"}
