"""The files that a reader assembles from the tutorial and the testing guide pass their own tests."""

import asyncio
import subprocess
import sys

import pytest
from fastapi.testclient import TestClient

from dbgrains.testing.waiting import until
from tests.architecture.pages import blocks, definitions, empty_module, examples
from tests.architecture.source import ROOT, TUTORIAL

pytestmark = pytest.mark.slow

QUICKSTART = TUTORIAL.with_name("quickstart.md")
TESTING_GUIDE = ROOT / "docs" / "guides" / "testing.md"


def run_pytest(directory, page, *options):
    """Run pytest with the configuration that `page` shows, and return its output."""
    [ini] = (block.text for block in blocks(page) if block.language == "ini")
    (directory / "pytest.ini").write_text(ini, encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "--log-file=warnings.log", *options]
    done = subprocess.run(command, cwd=directory, env={}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "dbgrains.checks" not in (directory / "warnings.log").read_text(encoding="utf-8")
    return done.stdout


def test_service_passes_its_tests(tmp_path):
    *service, tests = (block.text for block in examples(TUTORIAL))
    (tmp_path / "tickets.py").write_text("\n".join(service), encoding="utf-8")
    (tmp_path / "test_tickets.py").write_text(tests, encoding="utf-8")

    assert "3 passed" in run_pytest(tmp_path, QUICKSTART)


@pytest.mark.parametrize(("page", "count"), [("testing.md", 5), ("simulation.md", 3)])
def test_testing_guide_passes_its_tests(page, count, tmp_path):
    guide = TESTING_GUIDE.with_name(page)
    (tmp_path / "test_library.py").write_text("\n".join(block.text for block in examples(guide)), encoding="utf-8")

    output = run_pytest(tmp_path, TESTING_GUIDE, "-p", "dbgrains.testing.pytest_plugin", "--simulation-seeds", "1")

    assert f"{count} passed" in output


@pytest.fixture(params=["redis", pytest.param("postgres", marks=pytest.mark.thorough)])
def database(request, tickets):
    url = request.getfixturevalue(f"{request.param}_url")
    tickets.database = lambda: {request.param: url}


@pytest.fixture
def tickets(monkeypatch):
    module = empty_module("tickets")
    monkeypatch.setitem(sys.modules, "tickets", module)
    exec("\n".join(block.text for block in examples(TUTORIAL)[:-1]), vars(module))
    monkeypatch.setattr(module, "database", dict)
    return module


def test_service_does_not_start_without_its_database(monkeypatch):
    monkeypatch.delenv("DBGRAINS_REDIS", raising=False)

    with pytest.raises(KeyError, match="DBGRAINS_REDIS"):
        definitions(TUTORIAL).make_cluster()


async def test_cancel_during_charge_still_sells(tickets):
    charging, cancelled = asyncio.Event(), asyncio.Event()

    async def charge(booking):
        charging.set()
        await cancelled.wait()
        return True

    tickets.charge = charge
    async with tickets.make_cluster() as cluster:
        run = await cluster.grain(tickets.Concert, "mahler").check_out.start(tickets.Booking("visa", 2))
        await charging.wait()
        await run.cancel()
        cancelled.set()

        assert await until(cluster.grain(tickets.Sales, "all").total) == 2


def test_users_do_not_share_keys(tickets):
    def book_as(user_id):
        tickets.app.dependency_overrides[tickets.current_user_id] = lambda: user_id
        booking, headers = {"card": "visa", "seats": 2}, {"Idempotency-Key": "b1"}
        return client.post("/concerts/mahler/bookings", json=booking, headers=headers).json()["seats_left"]

    with TestClient(tickets.app) as client:
        assert [book_as(user_id) for user_id in (1, 2, 1, 2)] == [98, 96, 98, 96]


async def test_service_works_in_two_members(database, tickets):
    async with tickets.make_cluster() as first, tickets.make_cluster() as second:
        for number in range(4):
            for member in (first, second):
                concert = member.grain(tickets.Concert, "mahler", idempotency_key=str(number))
                assert await concert.book(tickets.Booking("visa", 2)) == 98 - 2 * number

        async def all_counted():
            return await second.grain(tickets.Sales, "all").total() == 8

        await until(all_counted)

        concert = first.grain(tickets.Concert, "mahler")
        assert await concert.book(tickets.Booking("expired", 92)) == 0

        async def all_done():
            return len([run async for run in first.runs(tickets.Concert.check_out, state="done")]) == 5

        await until(all_done)
        assert await concert.book(tickets.Booking("visa", 2)) == 90
