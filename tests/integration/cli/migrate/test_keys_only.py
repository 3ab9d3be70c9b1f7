"""The operator's commands on a deleted grain that still has idempotency keys."""

import asyncio

import pytest

from dbgrains.backup.file_format import read_export
from dbgrains.cli.commands.export_commands import backend_for
from dbgrains.cli.commands.forget_command import _forget, _identities_with
from tests.support.backup import exported, imported
from tests.support.keyed_person import SECRET, Person, assert_erased, found_people, person
from tests.support.migration import Site

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


async def delete_ada(cluster):
    await person(cluster, "a").move(1)
    await person(cluster, "b").close()


def backend_of(site):
    return backend_for(site.address(Person), "")


async def test_state_is_absent_until_it_is_put(site):
    async with site.running(Person) as town:
        await delete_ada(town)

        assert await site.get(Person) == await site.get(Person, "ada") == []
        await site.migrate(Person)
        assert await found_people(town) == [[], []]

        assert await site.put(Person, {"grain": "person/ada", "state": {"address": ""}}) == (1, 0, {})
        assert await found_people(town) == [["ada"], ["ada"]]
        await assert_erased(person(town, "a").move(1))


@pytest.mark.parametrize("is_active", [False, True])
async def test_operator_erases_keys(site, is_active):
    async with site.running(Person) as town:
        await delete_ada(town)
        if is_active:
            await person(town).read()

        await _forget(site.address(Person), "person", await _identities_with("a", site.address(Person), "person"))

        assert await _identities_with("a", site.address(Person), "person") == []
        assert await person(town).stored() == (0, 0)


async def test_export_carries_keys_but_no_state(site, tmp_path):
    path, copy = tmp_path / "town.jsonl", Site(**site.database)
    async with site.running(Person) as town:
        await delete_ada(town)

    await exported(backend_of(site), path, site.name, program=site.program(Person))
    await imported(backend_of(copy), path)

    assert [part.readable for part in read_export(path)] == [{}]
    async with copy.running(Person) as town:
        await assert_erased(person(town, "a").move(1))
        assert await found_people(town) == [[], []]


async def test_export_omits_answers_that_are_not_erased_yet(site, tmp_path, monkeypatch):
    monkeypatch.setattr("dbgrains.state.receipts.key_sweep.ERASURE_PAUSE_MS", 3_600_000)
    monkeypatch.setattr("dbgrains.state.receipts.key_sweep.SWEEP_PAGE", 32)
    async with site.running(Person) as town:
        for keys in (range(20), range(20, 620)):  # the second deletion delays its sweep
            await asyncio.gather(*(person(town, key).move(key) for key in keys))
            await person(town).close()

    await exported(backend_of(site), tmp_path / "town.jsonl", site.name)

    entries = dict(entry for part in read_export(tmp_path / "town.jsonl") for entry in part.maps["dbgrains.keys"])
    assert (len(entries), sum(SECRET.encode() in entry for entry in entries.values())) == (620, 0)


async def test_import_restores_deleted_grain(site, tmp_path):
    async with site.running(Person) as town:
        await person(town, "a").move(1)
        await exported(backend_of(site), tmp_path / "town.jsonl", site.name)
        await person(town, "b").close()

    assert (await imported(backend_of(site), tmp_path / "town.jsonl")).grains == 1

    async with site.running(Person) as town:
        assert await person(town, "a").move(1) == f"1 {SECRET}"
        assert await found_people(town) == [["ada"], []]
