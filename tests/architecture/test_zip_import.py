"""The package also works from a zip file, where its data has no paths."""

import os
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

import dbgrains
from dbgrains.backends.redis.client.script import packaged_scripts

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio
import httpx
import dbgrains.testing
from dbgrains import Cluster, Grain
from dbgrains.asgi import dashboard, gateway
from dbgrains.backends.redis.client.script import packaged_scripts

class Greeter(Grain):
    async def greet(self) -> str:
        return "hello"

async def content_type(app, path):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        return (await client.get(path)).raise_for_status().headers["content-type"].partition(";")[0]

async def main():
    async with Cluster("shop", kinds=[Greeter]) as cluster:
        print(await cluster.grain(Greeter, "ada").greet())
        print(await content_type(dashboard(cluster), "/dashboard.js"))
        print(await content_type(gateway(cluster, kinds=[Greeter], caller=lambda _: "ada"), "/gateway.css"))

assert ".zip" in dbgrains.__file__
print(packaged_scripts("identity")["write"].sha)
asyncio.run(main())
"""


def test_runs_from_zip_file(tmp_path):
    package = Path(dbgrains.__file__).parent
    with ZipFile(tmp_path / "package.zip", "w") as archive:
        for path in package.rglob("*"):
            if "__pycache__" not in path.parts:
                archive.write(path, path.relative_to(package.parent))
    environment = os.environ | {"PYTHONPATH": archive.filename}

    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment, text=True)

    assert output.split() == [packaged_scripts("identity")["write"].sha, "hello", "text/javascript", "text/css"]
