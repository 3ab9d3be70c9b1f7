"""`dbgrains state` as a process, and the commands of its page in the manual."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from datetime import date
from pathlib import Path

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.cli.state_at_scale import measure

pytestmark = pytest.mark.timeout(300)

PAGE = (Path(__file__).parents[3] / "docs/operations/repairing-state.md").read_text(encoding="utf-8")

TABLE = """
CREATE TABLE old_tickets (tenant text, id int, status text, due date, token text);
INSERT INTO old_tickets VALUES
    ('acme', 17, 'open', '2027-03-01', 'hunter2'), ('acme', 18, 'open', '2027-04-01', NULL),
    ('b', 1, 'ö"\\', NULL, NULL)
"""


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)


@pytest.mark.skipif(binaries() is None or not shutil.which("jq"), reason="needs PostgreSQL and jq")
def test_commands_of_the_manual(tmp_path, monkeypatch):
    duckdb = pytest.importorskip("duckdb")
    monkeypatch.chdir(tmp_path)
    Path("app.py").write_text(blocks("python")[0], encoding="utf-8")
    with PostgresServer() as postgres:
        path = os.pathsep.join([str(Path(sys.executable).parent), str(binaries()), os.environ["PATH"]])
        environment = os.environ | {"DATABASE_URL": postgres.dsn, "DBGRAINS_PROGRAM": "app:cluster", "PATH": path}

        def shell(command, code=0):
            done = subprocess.run(
                ["bash", "-o", "pipefail", "-c", command], env=environment, capture_output=True, text=True, check=False
            )
            assert done.returncode == code, done.stderr
            return done.stdout + done.stderr if code else done.stdout

        Path("table.sql").write_text(TABLE, encoding="utf-8")
        shell('psql "$DATABASE_URL" -v ON_ERROR_STOP=1 -f table.sql')
        member = subprocess.Popen(["dbgrains", "run", "app:cluster"], env=environment)
        try:
            shell("for _ in $(seq 60); do dbgrains members --json | grep -q ticket && exit; sleep 1; done; exit 1")
            for step in re.split(r"^\$ ", "".join(blocks("console")), flags=re.MULTILINE)[1:]:
                command, output = (step, "") if step.startswith("psql") else step.split("\n", 1)
                assert shell(command) == output

            assert "Skipped ticket/acme:17: it has changed since" in shell("dbgrains state put - < ticket.json", 1)
            assert "give one of the two" in shell("dbgrains state put ticket.json --merge --force", 2)
            assert shell("dbgrains state put - --merge < ticket.json") == "0 changed, 1 unchanged\n"
            assert "conflict: you have edited data" in shell("sed s/open/late/ ticket.json | dbgrains state put -", 1)
            assert "line 1 (ticket/acme:17): dta" in shell(
                "sed s/data/dta/ acme.jsonl | sort | dbgrains state put -", 2
            )
            assert "Nothing is stored" in shell("dbgrains state get ticket/acme:19", code=1)
            everything = "dbgrains state get ticket --secrets --json"
            assert "hunter2" in shell(everything)
            result = json.loads(shell(f"{everything} | dbgrains state put - --json"))
            assert result == {"changed": 0, "unchanged": 3, "skipped": 0, "reasons": {}}
        finally:
            member.terminate()
            member.wait()

    report = duckdb.sql(blocks("sql")[0]).fetchall()
    assert report == [("closed", 1, date(2027, 3, 1)), ("open", 1, date(2027, 4, 1))]


def test_grains_are_loaded_and_read_in_batches():
    async def run():
        async with EmbeddedRedis(skip_quarantine=True) as redis:
            return await measure(redis.url, 700)

    assert asyncio.run(run())["wrong"] == 0
