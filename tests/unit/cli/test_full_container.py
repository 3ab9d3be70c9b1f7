"""A command does not take the last memory of a member's container."""

import pytest

from dbgrains.cli import _exit_without_memory


@pytest.fixture
def machine(monkeypatch):
    def pretend(*, free_mb, has_swap):
        monkeypatch.setattr("dbgrains.process.process_memory.available_bytes", lambda until_killed: free_mb * 2**20)
        monkeypatch.setattr("dbgrains.process.process_memory.has_swap", lambda: has_swap)

    return pretend


@pytest.mark.parametrize(("free_mb", "has_swap", "exits"), [(20, False, True), (20, True, False), (100, False, False)])
def test_command_exits_only_if_it_cannot_fit(machine, free_mb, has_swap, exits):
    machine(free_mb=free_mb, has_swap=has_swap)
    message = ""

    try:
        _exit_without_memory()
    except SystemExit as error:
        message = str(error)

    assert message.startswith("Only 20 MB of memory are left") == exits
