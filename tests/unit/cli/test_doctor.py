"""`dbgrains doctor` diagnoses Redis failures and deployment mistakes."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import Any

import pytest
import trustme

from dbgrains import RemoteConfig, TlsConfig
from dbgrains.cli.doctor.command import examine
from dbgrains.cli.doctor.container import examine_container
from dbgrains.cli.doctor.program import examine_settings
from dbgrains.cli.observer import Address
from tests.support.certificates import write

LOADING = b"-LOADING Redis is loading the dataset in memory\r\n"
NO_PASSWORD = b"-NOAUTH Authentication required.\r\n"


@pytest.fixture
def refusing(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of a server that responds to every command with the same error."""

    class Refusing(StreamRequestHandler):
        def handle(self) -> None:
            while self.request.recv(65536):
                self.request.sendall(request.param)

    class Server(ThreadingTCPServer):
        daemon_threads = True

    with Server(("127.0.0.1", 0), Refusing) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"redis://127.0.0.1:{server.server_address[1]}"
        server.shutdown()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("refusing", "advice"),
    [(LOADING, "wait until it has loaded its data"), (NO_PASSWORD, "add credentials")],
    indirect=["refusing"],
)
async def test_redis_rejecting_everything_gets_own_advice(refusing: str, advice: str):
    findings = await examine(Address(redis_url=refusing, cluster="", timeout_s=5.0))

    assert findings[-1].status == "problem"
    assert advice in findings[-1].advice


# --- containers -------------------------------------------------------------------------------------------------------

GROUP = "sys/fs/cgroup/"
CONTAINER = {
    ".dockerenv": "",
    "proc/1/cmdline": "/packages/bin/python\0/packages/bin/uvicorn\0shop:app\0",
    "proc/self/cgroup": "0::/\n",
    GROUP + "cpu.max": "max 100000\n",
    GROUP + "memory.max": str(512 * 2**20),
    GROUP + "memory.current": str(300 * 2**20),
    GROUP + "memory.stat": f"anon 1\ninactive_file {100 * 2**20}\n",
    GROUP + "memory.events": "max 0\noom_kill 0\n",
}


@pytest.mark.parametrize(
    ("mistake", "check", "status", "text"),
    [
        ({}, "memory", "ok", "200 MiB used of 512 MiB"),
        ({"proc/1/cmdline": "/bin/sh\0-c\0uvicorn shop:app\0"}, "SIGTERM", "warning", "/bin/sh -c uvicorn"),
        ({GROUP + "cpu.max": "50000 100000", GROUP + "cpu.stat": "throttled_usec 0"}, "processor time", "ok", "0.5 "),
        (
            {GROUP + "cpu.max": "50000 100000", GROUP + "cpu.stat": "nr_periods 9\nthrottled_usec 2500000"},
            "processor time", "warning", "throttled for 2.5 s",
        ),
        ({GROUP + "memory.current": str(600 * 2**20)}, "memory", "warning", "500 MiB used of 512 MiB"),
        ({GROUP + "memory.events": "oom_kill 3"}, "memory", "problem", "3 processes were OOM-killed"),
    ],
)  # fmt: skip
def test_container_problems_are_found(tmp_path: Path, mistake: dict[str, str], check: str, status: str, text: str):
    for name, content in {**CONTAINER, **mistake}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)

    findings = examine_container(tmp_path)

    [found] = [finding for finding in findings if finding.check == check]
    assert (found.status, text in found.found) == (status, True), found
    assert all(finding.status == "ok" for finding in findings if finding is not found)


def test_no_container_findings_on_plain_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)

    assert examine_container(tmp_path) == []


# --- application settings ---------------------------------------------------------------------------------------------


def certificates(folder: Path, *names: str, **options: Any) -> TlsConfig:
    made = TlsConfig(
        certificate_path=str(folder / "tls.crt"), key_path=str(folder / "tls.key"), ca_path=str(folder / "ca.crt"),
        server_name=options.pop("server_name", None),
    )  # fmt: skip
    write(made, trustme.CA(), *names, **options)
    return made


@pytest.mark.gate
def test_unacceptable_certificate_is_found(tmp_path: Path):
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    host = "127.0.0.2"

    def judge(tls: TlsConfig) -> tuple[str, str]:
        [_, found] = examine_settings(RemoteConfig(host=host, tls=tls))
        return found.status, found.found

    good = judge(certificates(tmp_path, "shop", server_name="shop"))
    old = judge(certificates(tmp_path, host, not_after=tomorrow))
    unnamed = judge(certificates(tmp_path, "shop"))
    foreign = certificates(tmp_path, host)
    trustme.CA().cert_pem.write_to_path(foreign.ca_path)
    of_another_authority = judge(foreign)

    assert good[0] == "ok"
    assert old[0] == "warning"
    assert unnamed[0] == of_another_authority[0] == "problem"
    assert host in unnamed[1]
    assert "issuer" in of_another_authority[1]


def test_unreachable_address_is_found(monkeypatch: pytest.MonkeyPatch):
    [on_laptop, *_] = examine_settings(RemoteConfig())
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    [in_pod, *_] = examine_settings(RemoteConfig())

    assert on_laptop.status == "ok"
    assert (in_pod.status, in_pod.found) == ("problem", "127.0.0.1: other pods can't reach it")
