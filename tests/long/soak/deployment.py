"""The processes of the soak test, and the resources that they hold."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import asyncpg
import psutil

from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
WORKERS = 2
START_S = 180


class Deployment(ExitStack):
    """A web server with two workers as in deploy/compose.yaml, its databases, Prometheus and the dashboard.

    These run throughout, so their leaks accumulate. A second web server, the peer, is there to be restarted.
    """

    def __init__(self, folder):
        super().__init__()
        self.web_port, self._peer_port, self.prometheus_port = free_port(), free_port(), free_port()
        self._folder = folder
        self._environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"}
        self._processes = {}
        self._watched = {}
        self._postgres = None

    async def start(self, store):
        self._redis = self.enter_context(EmbeddedRedis(skip_quarantine=True))
        self._environment["SOAK_REDIS"] = self._redis.url
        if store == "postgres":
            self._postgres = self.enter_context(PostgresServer(settings=["max_connections=100"]))
            self._environment["SOAK_POSTGRES"] = self._postgres.dsn
        self.callback(self._kill_all)
        self._start_server("web", self.web_port, workers=WORKERS)
        await until(lambda: len(list(self._folder.glob("*.usage"))) == WORKERS, START_S)
        for number, path in enumerate(self._folder.glob("*.usage"), 1):
            self._watched[f"worker {number}"] = psutil.Process(int(path.stem))
        self._start_prometheus()
        await asyncio.gather(self._start_peer(), self._start_dashboard())

    async def restart_peer(self, how):
        peer = self._processes["peer"]
        assert peer.poll() is None, f"the peer exited by itself, with {peer.returncode}"
        peer.send_signal(how)
        await asyncio.to_thread(peer.wait, START_S)
        await self._start_peer()

    async def usage(self):
        """Return the amount of each (holder, resource). Raises if a watched process has exited."""
        found = {}
        for name, process in self._watched.items():
            found[name, "descriptors"] = process.num_fds()
            found[name, "threads"] = process.num_threads()
            found[name, "KiB"] = process.memory_info().rss // 1024
            if (report := self._folder / f"{process.pid}.usage").exists():
                found |= {(name, resource): amount for resource, amount in json.loads(report.read_text()).items()}
        info = dict(re.findall(r"(\w+):(\d+)", str(self._redis.reply_to("INFO", timeout_s=60))))
        found["Redis", "connections"] = int(info["connected_clients"])
        found["Redis", "stored KiB"] = int(info["used_memory_dataset"]) // 1024
        found["Redis", "keys"] = int(self._redis.reply_to("DBSIZE", timeout_s=60))
        return found if self._postgres is None else found | await self._postgres_usage()

    async def _postgres_usage(self):
        connection = await asyncpg.connect(self._postgres.dsn)
        try:
            found = {("PostgreSQL", "connections"): await connection.fetchval("SELECT count(*) FROM pg_stat_activity")}
            for (table,) in await connection.fetch("SELECT relname FROM pg_stat_user_tables ORDER BY 1"):
                found[table, "rows"] = await connection.fetchval(f"SELECT count(*) FROM {table}")
            return found
        finally:
            await connection.close()

    async def _start_peer(self):
        self._start_server("peer", self._peer_port, workers=1)
        await until((self._folder / f"{self._processes['peer'].pid}.usage").exists, START_S)

    def _start_server(self, name, port, *, workers):
        options = [f"--port={port}", f"--workers={workers}", f"--timeout-worker-healthcheck={START_S}"]
        self._start(name, [sys.executable, "-m", "uvicorn", "tests.long.soak.service:app", "--no-access-log", *options])

    def _start_prometheus(self):
        targets = [{"targets": [f"127.0.0.1:{port}" for port in (self.web_port, self._peer_port)]}]
        config = {
            "global": {"scrape_interval": "1s"},
            "rule_files": [str(ROOT / "deploy/prometheus/rules.yml")],
            "scrape_configs": [{"job_name": "soak", "metrics_path": "/health/metrics", "static_configs": targets}],
        }
        (self._folder / "prometheus.yml").write_text(json.dumps(config))
        files = ["--config.file=prometheus.yml", "--storage.tsdb.path=prometheus"]
        self._start("prometheus", ["prometheus", *files, f"--web.listen-address=127.0.0.1:{self.prometheus_port}"])

    async def _start_dashboard(self):
        options = ["--program=tests.long.soak.service:new_cluster", f"--port={free_port()}"]
        self._start("dashboard", [sys.executable, "-m", "dbgrains", "dashboard", *options])
        self._watched["dashboard"] = psutil.Process(self._processes["dashboard"].pid)

        def printed_url():
            return re.search(r"(http://\S+)/#token=(\S+)\n", (self._folder / "dashboard.log").read_text())

        await until(printed_url, START_S)
        self.dashboard_url, self.dashboard_token = printed_url().groups()

    def _start(self, name, command):
        with (self._folder / f"{name}.log").open("a") as log:
            self._processes[name] = subprocess.Popen(
                command, cwd=self._folder, env=self._environment, stdout=log, stderr=log, process_group=0
            )

    def _kill_all(self):
        for process in self._processes.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
