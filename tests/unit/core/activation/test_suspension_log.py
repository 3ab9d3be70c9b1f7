"""Jobs and workflow runs report a suspension to their queue as an error, but it is no failure."""

import asyncio

import pytest

from dbgrains import Cluster, Grain, GrainError, RequestTimeoutError
from dbgrains.core.activation.turns.job_attempt import SUSPENDED
from dbgrains.testing import virtual_clock


class Report(Grain):
    async def render(self, code: str) -> None:
        await asyncio.sleep(2)
        raise GrainError(code=code)


@pytest.mark.parametrize(("code", "is_logged"), [(SUSPENDED, False), ("no_paper", True)])
def test_error_whose_caller_has_gone(caplog, code, is_logged):
    async def main():
        async with Cluster("test", kinds=[Report]) as cluster:
            with pytest.raises(RequestTimeoutError):
                await cluster.grain(Report, "sales", timeout=1).render(code)
            await asyncio.sleep(2)

    virtual_clock.run(main())

    assert ("grain method failed" in caplog.text) == is_logged
