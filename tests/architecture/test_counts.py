"""No operation costs more than `benchmarks/counts.json` records. The counts do not depend on the machine's load."""

import json
import os
import subprocess
import sys

import pytest

from dbgrains.testing.postgres_server import binaries
from tests.architecture.counts import meter
from tests.multiprocess.support.databases import DATABASES

GROWTH_MAX = 1.05


def grown(recorded, measured):
    return [
        f"{operation}: {count} {unit} instead of {recorded[operation][unit]}"
        for operation, counts in measured.items()
        for unit, count in counts.items()
        if count > recorded[operation][unit] * GROWTH_MAX
    ]


def test_growth_over_five_percent_is_found():
    recorded = {"commit": {"function_calls": 600, "database_requests": 1}}

    assert grown(recorded, {"commit": {"function_calls": 630, "database_requests": 0}}) == []
    assert grown(recorded, {"commit": {"function_calls": 631, "database_requests": 2}}) == [
        "commit: 631 function_calls instead of 600",
        "commit: 2 database_requests instead of 1",
    ]


@pytest.mark.gate
@pytest.mark.timeout(300)
@pytest.mark.parametrize("database", DATABASES)
def test_no_operation_has_become_more_expensive(database):
    if database == "postgres" and binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    recorded = json.loads(meter.FILE.read_text(encoding="utf-8"))[database]
    # The counts are those of production, without the test suite's switches and asyncio's debug mode.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("DBGRAINS", "PYTHONDEV"))}

    measured = json.loads(subprocess.check_output([sys.executable, "-m", meter.__name__, database], env=environment))

    assert measured.keys() == recorded.keys()
    assert not grown(recorded, measured), "if this cost is intended, run `make counts`, and say why in the commit"
