"""Web workers without Redis warn that they share nothing."""

import os
import subprocess
import sys

import pytest

APP = """
from starlette.applications import Starlette
from dbgrains import Cluster
from dbgrains.asgi import cluster_lifespan

app = Starlette(lifespan=cluster_lifespan(lambda: Cluster("shop")))
"""


@pytest.mark.parametrize(("option", "workers", "warnings"), [("--workers=2", 2, 1), ("--reload", 1, 0)])
def test_only_second_worker_warns(tmp_path, option, workers, warnings):
    (tmp_path / "shop.py").write_text(APP)
    command = [sys.executable, "-m", "uvicorn", "shop:app", "--host=127.0.0.1", "--port=0", option]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    output = ""
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True) as server:
        try:
            while output.count("startup complete") < workers and (line := server.stderr.readline()):
                output += line
        finally:
            server.terminate()
            server.communicate()

    assert (output.count("startup complete"), output.count("share nothing")) == (workers, warnings), output
    assert list(tmp_path.glob("*.lock")) == []
