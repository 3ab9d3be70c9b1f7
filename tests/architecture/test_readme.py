"""The saga on the README's first screen survives `kill -9`."""

import subprocess
import sys
from uuid import uuid4

import pytest

from tests.matrix.packages import first_program

SHIPMENT = "await asyncio.sleep(3)"


def saga(name, *, shipment):
    """The command that runs the README's program, in the cluster `name` and with another shipment."""
    program, _ = first_program()
    assert SHIPMENT in program
    return [sys.executable, "-u", "-c", program.replace(SHIPMENT, shipment).replace('"shop"', repr(name))]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("shipment", "last_line"),
    [(SHIPMENT, "shipped"), ("from dbgrains import GrainError; raise GrainError('sold out')", "balance 100")],
    ids=["ships", "refunds"],
)
def test_the_saga_resumes_after_a_kill(postgres_url, shipment, last_line):
    name = uuid4().hex
    env = {"SHOP_DB": postgres_url}
    stuck = saga(name, shipment="await asyncio.Event().wait()")
    with subprocess.Popen(stuck, env=env, stdout=subprocess.PIPE, text=True) as first:
        try:
            assert [first.stdout.readline() for _ in range(2)] == ["balance 70\n", "shipping\n"]
        finally:
            first.kill()

    second = subprocess.run(
        saga(name, shipment=shipment), env=env, capture_output=True, text=True, timeout=90, check=False
    )

    assert second.stdout.splitlines() == ["shipping", last_line], second.stderr
