"""Topics and `outbox.publish` during a rolling upgrade from the previous release."""

import json
from contextlib import AsyncExitStack

import pytest

from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.pubsub.publish_member import shop
from tests.multiprocess.pubsub.topic_load import is_poison
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.publishing_grain import Hall, published
from tests.support.waiting import until

pytestmark = pytest.mark.multiprocess


@pytest.mark.timeout(300)
async def test_no_loss_and_exact_failure_reports(tmp_path):
    """At first old topics deliver to a new client, and at the end new topics deliver to an old client."""
    environments = {"old": environment_of(unpack(PREVIOUS, tmp_path)), "new": None}
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())

        async def start(version: str, *arguments: str) -> MemberProcess:
            process = await MemberProcess.start(
                "tests.multiprocess.pubsub.topic_load", redis.url, *arguments,
                environment=environments[version], ready_timeout_s=90,
            )  # fmt: skip
            stack.push_async_exit(process)
            assert (str(tmp_path) in process.announcement["package"]) == (version == "old")
            return process

        def rounds() -> int:
            files = [tmp_path / f"{version}.rounds" for version in environments]
            return min(file.stat().st_size if file.exists() else 0 for file in files)

        async def run_for_a_while() -> None:
            wanted = rounds() + 4
            await until(lambda: rounds() >= wanted, timeout=90)

        members = [await start("old", name) for name in "ab"]
        clients = [await start(version, version, str(tmp_path)) for version in environments]
        await run_for_a_while()
        for number, member in enumerate(members):
            await start("new", f"new{number}")
            assert await member.terminate() == 0
            await run_for_a_while()
        (tmp_path / "stop").touch()
        assert [await client.wait(60) for client in clients] == [0, 0]

    for version in environments:
        for topic, result in json.loads((tmp_path / f"{version}.json").read_text()).items():
            check(topic, result)


def check(topic: str, result: dict) -> None:
    failures = {int(number): types for number, types in result["failures"].items()}
    # A topic that stops answers its publishers before it knows the outcome.
    settled = {number for number, types in failures.items() if "RequestCancelledError" not in types}
    assert result.get("errors", []) == [], topic
    assert len(settled) > len(failures) / 2, topic
    assert {n: failures[n] for n in settled} == {n: ["ValueError"] * is_poison(n) for n in settled}, topic
    for name in ("picky", "slow"):
        assert sorted(result[name]) == sorted(failures), f"{topic}: {name} gets each message exactly once"
    for name in ("flaky", "grain"):
        assert set(result[name]) >= (set(failures) if "persistent" in topic else settled), f"{topic}: {name}"
    assert list(dict.fromkeys(result["flaky"])) == [n for n in result["picky"] if n in result["flaky"]], topic


@pytest.mark.timeout(180)
async def test_stored_messages_are_published_once(tmp_path):
    environment = environment_of(unpack(PREVIOUS, tmp_path))
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        old = await MemberProcess.start(
            "tests.multiprocess.pubsub.publish_member", redis.url, environment=environment, ready_timeout_s=90
        )
        async with old, shop(redis.url, kinds=[Hall]) as new:
            assert str(tmp_path) in old.announcement["package"]

            for number in range(60):
                await new.grain(Hall, str(number)).book([number])
            assert await old.terminate() == 0
            messages = new.messages("bookings", start="first")
            for _ in range(61):
                await anext(messages)

            assert sorted(await published(new)) == list(range(-1, 60))
