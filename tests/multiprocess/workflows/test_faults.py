"""Workflows and jobs on real processes and databases, through crashes and a rolling deploy."""

from __future__ import annotations

import pytest

from tests.multiprocess.jobs.job_orders import Customers
from tests.multiprocess.workflows.campaign import experiment
from tests.multiprocess.workflows.workflow_orders import Sales

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


@pytest.mark.parametrize("load", [Sales, Customers], ids=["workflows", "jobs"])
async def test_signals_and_steps_survive_kills_and_deploy(load, store):
    assert await experiment(load, 200, store) == []
