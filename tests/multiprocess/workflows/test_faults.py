"""Workflows on real processes and databases, through crashes and a rolling deploy."""

from __future__ import annotations

import pytest

from tests.multiprocess.workflows.campaign import experiment
from tests.multiprocess.workflows.workflow_orders import Sales

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


async def test_signals_and_steps_survive_kills_and_deploy(store):
    assert await experiment(Sales, 200, store) == []
