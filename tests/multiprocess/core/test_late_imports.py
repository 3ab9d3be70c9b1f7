"""A running member imports nothing, because an import blocks its event loop."""

import asyncio
import subprocess
import sys

import pytest

from tests.multiprocess.core import late_imports
from tests.support.postgres_quarantine import skip_quarantine


def imported_after_start(*database: str) -> list[str]:
    command = [sys.executable, "-m", late_imports.__name__, *database]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.gate
def test_single_process_imports_nothing_after_start():
    assert imported_after_start() == []


@pytest.mark.gate
def test_members_import_nothing_after_start(store, request):
    url = request.getfixturevalue(f"{store}_url")
    if store == "postgres":
        asyncio.run(skip_quarantine(url, late_imports.NAME))

    assert imported_after_start(store, url) == []
