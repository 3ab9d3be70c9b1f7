"""Workflows on real processes and databases, through crashes and a rolling deploy."""

import pytest

from tests.multiprocess.workflows.campaign import experiment

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


async def test_signals_and_steps_survive_kills_and_deploy(store):
    assert await experiment(200, store) == []
