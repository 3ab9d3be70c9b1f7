"""`dbgrains run` as PID 1 of a real container: python -m tests.long.compose.pid1 (part of: make compose-test)"""

import asyncio
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from dbgrains import Cluster, DbgrainsError
from dbgrains.testing import EmbeddedRedis
from tests.long.compose.hosts import Container, build_image
from tests.long.compose.service import Page
from tests.support.waiting import until


async def stop_during_loading():
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        Path(folder, "slow.py").write_text("import time; print('loading'); time.sleep(600)")
        with closing(Container(["dbgrains", "run", "slow"], {}, folder)) as container:
            await until(lambda: "loading" in container.output(), 60)
            return container.stop()


async def hang_in_c_code():
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        variables = {"CLUSTER": "pid1", "DBGRAINS_REDIS": redis.url}
        with closing(Container(["dbgrains", "run", "service:new_cluster"], variables)) as container:
            await until(lambda: "joined cluster" in container.output(), 60)
            async with Cluster("pid1", redis=redis.url, client=True) as client:
                with suppress(DbgrainsError):
                    await client.grain(Page, "home").hang()
            return container.stop()


if __name__ == "__main__":
    build_image()
    for scenario, expected in ((stop_during_loading, 143), (hang_in_c_code, 14)):
        code = asyncio.run(scenario())
        print(f"{scenario.__name__}: exit code {code}")
        assert code == expected, f"expected {expected}; 137 means that Docker had to kill the process"
