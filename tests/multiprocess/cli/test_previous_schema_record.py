"""The schema record of 0.11.0, which has marks that the order of starts has made false, and none of what runs."""

import pytest

from tests.multiprocess.cli.application_releases import application
from tests.released.packages import environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.thorough, pytest.mark.timeout(240)]

SOURCE = """
    class Account(Grain, transactional=True):
        owner = State(str, default="")
        {states}

        async def fill(self) -> None:
            for name in {names}:
                getattr(self, name).value = 500
"""


def release(*names):
    return SOURCE.format(states="; ".join(f"{name} = State(int, default=0)" for name in names), names=names)


@pytest.fixture
def old(tmp_path):
    return environment_of(unpack("0.11.0", tmp_path))


@pytest.fixture
def app():
    with application() as app:
        yield app


def assert_is_refused(app, source, path, environment=None):
    with pytest.raises(AssertionError, match=f"{path}: it seems to have been renamed"):
        app.start(source, environment=environment)


def test_false_rollback_mark_admits_no_rename(app, old):
    app.start(release(), environment=old)
    with app.running(release("points"), fills="ada", environment=old):
        app.start(release(), environment=old)

    assert_is_refused(app, release("bonus"), "account.points")
    assert app.start(release("points")) == []


def test_false_mark_of_an_empty_kind_admits_no_canary(app, old):
    with app.running(release("balance"), fills_at_end="ada", environment=old):
        app.start(release("credits"), environment=old)

    assert_is_refused(app, release("credits"), "account.balance")
    app.migrate(release("credits"), "--accept", "account.balance")
    assert app.start(release("credits")) == []


def test_rename_before_the_first_grain_restarts_after_the_upgrade(app, old):
    app.start(release("balance"), environment=old)
    with app.running(release("credits"), fills="ada", environment=old):
        assert app.start(release("credits")) == []


def test_previous_release_reads_the_record(app, old):
    app.start(release("balance"), fills="ada")
    with app.running(release("balance", "points")):
        assert app.start(release("balance", "points"), environment=old) == []

    assert_is_refused(app, release("credits", "points"), "account.balance", old)
    assert app.migrate(release("balance", "points"), "--check", environment=old)[0] == 0
    assert app.start(release("balance"), environment=old) == app.start(release("balance", "points")) == []
