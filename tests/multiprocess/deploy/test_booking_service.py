"""The booking service in two processes, with the command of deploy/Dockerfile and the environment of its manifest."""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Final, Self

import httpx
import pytest
import trustme
import yaml

from dbgrains.config import ClusterConfig
from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120)]

ROOT: Final = Path(__file__).parents[3]
KUBERNETES: Final = ROOT / "deploy" / "kubernetes"
ADDRESSES: Final = ("127.0.0.2", "127.0.0.3")
START_TIMEOUT_S: Final = 60.0


def deployment() -> dict[str, Any]:
    documents = yaml.safe_load_all((KUBERNETES / "base" / "booking.yaml").read_text(encoding="utf-8"))
    [found] = [one for one in documents if one["kind"] == "Deployment"]
    return found["spec"]["template"]["spec"]


def command() -> list[str]:
    """The command that the image runs."""
    [entrypoint] = re.findall(r"^ENTRYPOINT (.*)$", (ROOT / "deploy" / "Dockerfile").read_text(), re.MULTILINE)
    return json.loads(entrypoint)


def environment(**ours: str) -> dict[str, str]:
    """The container's environment variables, with substitutes for the values that only Kubernetes provides."""
    [container] = deployment()["containers"]
    variables = {one["name"]: one.get("value", "") for one in container["env"]}
    assert ours.keys() - variables.keys() <= {"BOOKING_CERTIFICATES"}
    return {**os.environ, **variables, **ours}


class Container:
    """A member with its web server. `url` is the address of that."""

    def __init__(self, variables: dict[str, str], log: Path) -> None:
        address, port = variables["POD_IP"], str(free_port())
        self.url = f"http://{address}:{port}"
        self.log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *command(), "--host", address, "--port", port],
                cwd=ROOT / "examples" / "booking", env=variables,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip

    @property
    def has_ended(self) -> bool:
        return self.process.poll() is not None

    async def __aenter__(self) -> Self:
        await until(
            lambda: self.process.poll() is not None or "running on http" in self.log.read_text(), START_TIMEOUT_S
        )
        assert not self.has_ended, self.log.read_text()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()


@pytest.mark.smoke
def test_grace_periods_exceed_shutdown_time():
    arguments = command()
    pages_s = int(arguments[arguments.index("--timeout-graceful-shutdown") + 1])
    task = json.loads((ROOT / "deploy" / "ecs-task-definition.json").read_text(encoding="utf-8"))
    [in_ecs] = task["containerDefinitions"]
    on_host = yaml.safe_load((ROOT / "deploy" / "compose.yaml").read_text(encoding="utf-8"))["services"]["booking"]
    waits: list[tuple[int, dict[str, str]]] = [
        (deployment()["terminationGracePeriodSeconds"], environment()),
        (in_ecs["stopTimeout"], {one["name"]: one["value"] for one in in_ecs["environment"]}),
        (int(on_host["stop_grace_period"].removesuffix("s")), on_host["environment"]),
    ]

    for grace_s, variables in waits:
        lame_duck_s = float(variables.get("BOOKING_LAME_DUCK_S", 0))
        assert grace_s > lame_duck_s + pages_s + ClusterConfig().shutdown_timeout_s


@pytest.mark.smoke
def test_ecs_container_has_the_memory_limit_of_its_task():
    task = json.loads((ROOT / "deploy" / "ecs-task-definition.json").read_text(encoding="utf-8"))

    assert [container["memory"] for container in task["containerDefinitions"]] == [int(task["memory"])]


async def test_sells_seat_once_and_stops_within_grace(tmp_path: Path):
    """The members use TLS files in cert-manager's layout. One has a browser connected when it is asked to stop."""
    certificate = (authority := trustme.CA()).issue_cert("booking")
    certificate.private_key_pem.write_to_path(tmp_path / "tls.key")
    certificate.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    port = str(free_port())

    async with EmbeddedRedis() as redis, httpx.AsyncClient(timeout=30.0) as client:

        def variables(address: str) -> dict[str, str]:
            return environment(
                POD_IP=address,
                BOOKING_MEMBER_PORT=port,
                DBGRAINS_REDIS=redis.url,
                BOOKING_CERTIFICATES=str(tmp_path),
                DBGRAINS_PROCESS_LOCK_FOLDER=str(tmp_path / address),
            )

        first = Container(variables(ADDRESSES[0]), tmp_path / "first.log")
        second = Container(variables(ADDRESSES[1]), tmp_path / "second.log")
        async with first, second:
            buyers = [((first, second)[number % 2].url, f"buyer {number}") for number in range(20)]
            answers = await asyncio.gather(
                *(client.post(f"{url}/concerts/jazz/seats/A1", params={"buyer": buyer}) for url, buyer in buyers)
            )
            async with client.stream("GET", f"{second.url}/concerts/jazz/events") as page:
                event = await anext(page.aiter_lines())
                second.process.terminate()
                await asyncio.to_thread(second.process.wait, deployment()["terminationGracePeriodSeconds"])
            sold_again = await client.post(f"{first.url}/concerts/jazz/seats/A1", params={"buyer": "late"})

        assert sorted(answer.status_code for answer in answers) == [200] + [409] * (len(buyers) - 1)
        assert json.loads(event.removeprefix("data: "))["A1"] == "held"
        assert sold_again.status_code == 409
