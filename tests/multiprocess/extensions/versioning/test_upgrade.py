"""Rolling upgrades from the previous release, and data that any release has stored."""

import asyncio
import itertools
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from contextlib import AsyncExitStack, aclosing
from datetime import timedelta
from typing import Any

import pytest
import trustme

from dbgrains import AccessDeniedError, AccessPolicy, Cluster, DbgrainsError, Grain, Publisher, State
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.multiprocess.extensions.versioning import saved_states
from tests.multiprocess.extensions.versioning.exchanged_values import VALUES, Joined, Left, echo_message
from tests.multiprocess.extensions.versioning.post_member import Carrier, Sorter, post
from tests.multiprocess.extensions.versioning.shop_member import SALES, Ledger, Sale, Stall, Stock, shop
from tests.multiprocess.extensions.versioning.stored_work import Invoice, invoices
from tests.multiprocess.state import deposits
from tests.released.packages import PREVIOUS, VERSIONS, environment_of, unpack
from tests.support.certificates import tls, write
from tests.support.topics import SlowCollector
from tests.support.waiting import until

pytestmark = pytest.mark.multiprocess

STALLS = [f"stall-{number}" for number in range(12)]

PAUSE_S = 0.05
"""Between the purchases of one customer: the members share the processors with those who call them."""


class Customers:
    """One customer per stall, who buys continuously and records the acknowledged purchases."""

    def __init__(self, client: Cluster) -> None:
        self.sold: Counter[str] = Counter()
        self.failed: list[str] = []
        self._client = client
        self._leaving = False
        self._tasks = [asyncio.create_task(self._buy(stall)) for stall in STALLS]

    async def _buy(self, name: str) -> None:
        stall, publisher = self._client.grain(Stall, name, timeout=20), self._client.publisher()
        while not self._leaving:
            await asyncio.sleep(PAUSE_S)
            try:
                number = await stall.sell()
            except DbgrainsError as error:
                self.failed.append(f"{name}: {type(error).__name__}: {error}")
                continue
            self.sold[name] += 1
            if number != self.sold[name]:
                self.failed.append(f"{name}: sale {self.sold[name]} got the number {number}")
            while not await delivered(publisher, Sale(name, number)):
                pass

    async def have_bought(self, more: int) -> None:
        """Wait until each stall has sold so many more."""
        wanted = {name: self.sold[name] + more for name in STALLS}
        await until(lambda: self.failed or all(self.sold[name] >= wanted[name] for name in STALLS), timeout=120)

    async def leave(self) -> None:
        self._leaving = True
        await asyncio.gather(*self._tasks)


async def delivered(publisher: Publisher, sale: Sale) -> bool:
    """Publish a sale. A topic that moves with its member may not have delivered it: then it must be published again."""
    try:
        return not (await publisher.publish(SALES, sale, wait_for="delivered", timeout=20)).failed
    except DbgrainsError:
        return False


async def start(
    node: str, port: int, redis: EmbeddedRedis, environment: Mapping[str, str] | None, *options: str
) -> MemberProcess:
    return await MemberProcess.start(
        "tests.multiprocess.extensions.versioning.shop_member",
        "--redis", redis.url, "--node", node, "--port", str(port),
        *options, environment=environment, ready_timeout_s=90,
    )  # fmt: skip


@pytest.mark.timeout(400)
@pytest.mark.parametrize("transport", ["native", "grpcio"])
async def test_rolling_upgrade_fails_no_call(tmp_path, transport):
    old = environment_of(unpack(PREVIOUS, tmp_path))
    ports = {node: free_port() for node in "abc"}
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        members = {node: await start(node, port, redis, old) for node, port in ports.items()}
        for member in members.values():
            stack.push_async_exit(member)
        assert all(str(tmp_path) in member.announcement["package"] for member in members.values())
        client = await stack.enter_async_context(shop(redis.url, client=True))
        await client.grain(Ledger, "all", timeout=20).open()
        customers = Customers(client)
        stack.push_async_callback(customers.leave)
        await customers.have_bought(5)

        for node, port in ports.items():
            assert await members[node].terminate() == 0
            members[node] = await start(node, port, redis, {"DBGRAINS_TRANSPORT": transport}, "--keeps")
            stack.push_async_exit(members[node])
            assert str(tmp_path) not in members[node].announcement["package"]
            await customers.have_bought(5)
        await customers.leave()

        assert customers.failed == []
        ledger = client.grain(Ledger, "all", timeout=20)
        async with asyncio.timeout(30):
            while await ledger.sales() != customers.sold:
                await asyncio.sleep(0.2)
            async for message in client.messages(SALES, start="first"):  # retained since it moved to a new member
                assert isinstance(message.value, Sale)
                break


@pytest.mark.timeout(200)
async def test_policy_applies_during_upgrade(tmp_path):
    authority = trustme.CA()
    files = {}
    for name in ("old.members.shop", "new.members.shop", "web.shop"):
        files[name] = tls(tmp_path, authority, name)
        write(files[name], authority, "127.0.0.1", name)
    policy = AccessPolicy(members=["*.members.shop"], callers={"web.shop": ["stall"]})
    certificate = str(tmp_path / "old.members.shop")
    async with (
        EmbeddedRedis() as redis,
        await start(
            "old", free_port(), redis, environment_of(unpack(PREVIOUS, tmp_path)), "--certificate", certificate
        ) as old,
        shop(redis.url, node="new", config={"access": policy}, tls=files["new.members.shop"]) as new,
        shop(redis.url, client=True, tls=files["web.shop"]) as web,
    ):
        await until(lambda: len(new.member_list.members) == len(web.member_list.members) == 2)

        hosts = set()
        names = (f"stall-{number}" for number in itertools.count())
        while len(hosts) < 2:  # placement hashes the random ids of the members
            name = next(names)
            assert await web.grain(Stall, name, timeout=30).sell() == 1  # a stall may call its stock on any member
            goods = await new.grain(Stock, name, timeout=30).take("web")
            hosts.add(host := goods.rpartition(" ")[2])

            if host == old.announcement["member_id"]:  # started without the policy
                assert await web.grain(Stock, name, timeout=30).take("web") == goods
            else:
                with pytest.raises(AccessDeniedError):
                    await web.grain(Stock, name, timeout=30).take("web")


@pytest.mark.timeout(120)
@pytest.mark.parametrize(("ours", "theirs"), [("sorter", "carrier"), ("carrier", "sorter")])
async def test_one_way_order_holds_under_backpressure(ours, theirs, tmp_path):
    old = environment_of(unpack(PREVIOUS, tmp_path))
    async with (
        EmbeddedRedis() as redis,
        await MemberProcess.start(
            "tests.multiprocess.extensions.versioning.post_member", redis.url, theirs, environment=old
        ),
        post(redis.url, ours) as cluster,
        asyncio.timeout(60),
    ):
        for number in range(100):
            await cluster.grain(Sorter, "north").sort(number)
        while 99 not in (carried := await cluster.grain(Carrier, "ada").carried()):
            await asyncio.sleep(0.05)

    assert carried == list(range(100))


@pytest.mark.timeout(120)
async def test_opens_0_2_0_indexes_outbox_and_topics(tmp_path):
    old = os.environ | environment_of(unpack("0.2.0", tmp_path))
    async with EmbeddedRedis() as redis:
        command = [sys.executable, "-m", "tests.multiprocess.extensions.versioning.stored_work", redis.url]
        await asyncio.to_thread(subprocess.run, command, env=old, timeout=60, check=True)

        async with invoices(redis.url) as cluster:

            async def found(status: str) -> list[str]:
                return [one.cluster_identity.identity async for one in cluster.find(Invoice, Invoice.status == status)]

            assert await until(lambda: found("late"), timeout=40) == ["2"]
            assert await found("open") == ["1"]
            async with aclosing(cluster.messages("invoices", start="first")) as messages:
                assert [(await anext(messages)).value for _ in range(2)] == ["first", "second"]


def test_values_round_trip_across_versions(tmp_path):
    codecs = [AnnotationCodec(annotation) for annotation, _ in VALUES]
    payloads = "".join(codec.encode(value).hex() + "\n" for codec, (_, value) in zip(codecs, VALUES, strict=True))

    answer = subprocess.run(
        [sys.executable, "-m", "tests.multiprocess.extensions.versioning.exchanged_values"],
        env=os.environ | environment_of(unpack(PREVIOUS, tmp_path)),
        input=payloads, capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip

    for codec, (_, value), line in zip(codecs, VALUES, answer.stdout.splitlines(), strict=True):
        fields_set = sorted(getattr(value, "model_fields_set", ()))
        *read, payload = line.split(" ")
        assert " ".join(read) == f"True {fields_set}", value
        assert type(codec.decode(bytes.fromhex(payload))) is type(value)


def test_web_form_messages_cross_versions(tmp_path):
    payloads = [echo_message(cls)[1].hex() for cls in (Joined, Left)]

    answer = subprocess.run(
        [sys.executable, "-m", "tests.multiprocess.extensions.versioning.exchanged_values", *payloads],
        env=os.environ | environment_of(unpack(PREVIOUS, tmp_path)),
        capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip

    for cls, line in zip((Joined, Left), answer.stdout.splitlines(), strict=True):
        password, payload = line.split()
        assert password == echo_message(cls, bytes.fromhex(payload))[0]["login"]["password"] == "s3"


def opener(number: int) -> type[Any]:
    """A current-version class that declares one of the values as its State, and saves it again."""
    annotation, value = saved_states.VALUES[number]

    class Opener(Grain, kind=f"kind-{number}", transactional=False):
        state = State(annotation)

        async def open(self) -> bool:
            opened = self.state.value
            await self.state.save()
            return opened == value and type(opened) is type(value)

    return Opener


@pytest.mark.timeout(120)
@pytest.mark.parametrize("released", VERSIONS)
async def test_state_of_each_release_opens(released, tmp_path):
    environment = os.environ | environment_of(unpack(released, tmp_path))
    count = len(saved_states.VALUES)

    async def found_by_the_released_version(redis_url: str) -> list[bool]:
        command = [sys.executable, "-m", "tests.multiprocess.extensions.versioning.saved_states", redis_url]
        ended = await asyncio.to_thread(
            subprocess.run, command, env=environment, stdout=subprocess.PIPE, timeout=60, check=True
        )
        return json.loads(ended.stdout)

    async with EmbeddedRedis() as redis:
        assert await found_by_the_released_version(redis.url) == [False] * count

        kinds = [opener(number) for number in range(count)]
        async with saved_states.member(redis.url, kinds) as cluster:
            opened = [await cluster.grain(kind, saved_states.IDENTITY).open() for kind in kinds]

        assert opened == [True] * count
        if released == PREVIOUS:  # a rollback
            assert await found_by_the_released_version(redis.url) == [True] * count


@pytest.mark.timeout(180)
async def test_idempotency_keys_cross_versions(tmp_path):
    async def deposit(cluster, key):
        return await cluster.grain(deposits.Account, "ada", timeout=60, idempotency_key=key).deposit(1)

    kinds, previous = [deposits.Account.kind(keep_keys=timedelta(days=1))], environment_of(unpack(PREVIOUS, tmp_path))
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        async with Cluster("bank", kinds=kinds, redis=redis.url) as member:
            assert await deposit(member, "a") == 1

        old = await MemberProcess.start(
            deposits.__name__, "--member", redis.url, environment=previous, ready_timeout_s=90
        )
        async with old, Cluster("bank", redis=redis.url, client=True) as client:
            assert [await deposit(client, key) for key in "ab"] == [1, 2]

        async with Cluster("bank", kinds=kinds, redis=redis.url) as member:
            assert [await deposit(member, key) for key in "abc"] == [1, 2, 3]


async def test_old_topic_retains_for_stuck_subscriber(tmp_path):
    old, slow = environment_of(unpack(PREVIOUS, tmp_path)), SlowCollector()
    sales = [Sale("stall", number) for number in range(101)]
    async with (
        EmbeddedRedis() as redis,
        await start("old", free_port(), redis, old, "--subscriber-timeout", "0.5"),
        shop(redis.url, client=True) as client,
    ):
        await client.subscribe(SALES, slow, timeout=60)

        hung = await client.publisher().publish_batch(SALES, sales[:-1], wait_for="delivered")
        slow.go.set()
        later = await client.publisher().publish(SALES, sales[-1], wait_for="delivered")

    assert [failure.error_type for failure in hung.failures] == ["RequestTimeoutError"]
    assert (slow.messages, later.failed) == (sales, 0)
