"""Access policies in a cluster with real certificates."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import structlog
import trustme

from dbgrains import (
    AccessDeniedError,
    AccessPolicy,
    Actor,
    Cluster,
    ClusterConfig,
    ConfigError,
    Context,
    Grain,
    HandshakeError,
    InMemoryAgent,
    InMemoryProvider,
    MemorySubscriberStore,
    Outcome,
    PartitionIdentityLookup,
    PoisonPill,
    Props,
    RemoteConfig,
    Topics,
)
from dbgrains.actor.future import Future
from dbgrains.actor.messages import Lifecycle, Stop
from dbgrains.core.messaging.relay import relay_name
from dbgrains.interfaces.state_index import FindGrains
from dbgrains.json_api.calls import CallWithJson, call_with_json
from dbgrains.management.member.operator import DescribeMember, DrainBegun, DrainMember, MemberDescription, ask_member
from dbgrains.remote.handshake import Lane
from dbgrains.state.search.find import find_entries
from tests.support.certificates import tls, write
from tests.support.waiting import until

POLICY = AccessPolicy(
    members=["*.members.shop"],
    callers={"web.shop": ["cart"], "jobs.shop": ["*"], "news.shop": ["dbgrains.topic"]},
    viewers=["dev@shop.example"],
    operators=["ops.shop"],
)


class Cart(Grain, kind="cart"):
    async def total(self) -> int:
        return 3

    async def visits(self) -> int:
        self.visited = getattr(self, "visited", 0) + 1
        return self.visited


class Price(Grain, kind="price"):
    async def of(self, sku: str) -> int:
        return len(sku)


class Echo(Actor):
    async def receive(self, context: Context) -> None:
        if not isinstance(context.message, Lifecycle):
            context.respond(context.message)


class Shop:
    """Processes of one cluster, each with a certificate of its own."""

    def __init__(self, stack: AsyncExitStack, folder: Path) -> None:
        self.agent = InMemoryAgent()
        self._stack = stack
        self._folder = folder
        self._authority = trustme.CA()

    def make(self, *names: str, access: AccessPolicy | None = POLICY, client: bool = False) -> Cluster:
        files = tls(self._folder, self._authority, names[0].replace("*", "_"))
        write(files, self._authority, "127.0.0.1", *names)
        return Cluster(
            "shop",
            kinds=[] if client else [Cart, Price],
            provider=InMemoryProvider(self.agent),
            lookup=PartitionIdentityLookup(),
            remote=RemoteConfig(tls=files),
            config=ClusterConfig(access=access),
            client=client,
            extensions=[Topics(None if client else MemorySubscriberStore())],
        )

    async def start(self, *names: str, **options: Any) -> Cluster:
        return await self._stack.enter_async_context(self.make(*names, **options))

    async def client(self, *names: str) -> Cluster:
        """A client that knows nothing of the policy."""
        return await self.start(*names, access=None, client=True)


async def send(caller: Cluster, member: Cluster, target: str, message: object, lane: Lane = Lane.DATA) -> Any:
    """Send a request to any name at a member, as a client with code of its own can."""
    assert caller.remote is not None
    answer = Future(caller.system, timeout=5.0)
    caller.remote.post_request(member.member.address, member.member_id, target, message, answer, lane=lane)
    return await answer


@pytest.fixture(params=["native", pytest.param("grpcio", marks=pytest.mark.thorough)])
async def shop(tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setenv("DBGRAINS_TRANSPORT", request.param)
    async with AsyncExitStack() as stack:
        yield Shop(stack, tmp_path)


@pytest.mark.gate
async def test_policy_applies_per_certificate_name(shop: Shop):
    first, second = await shop.start("a.members.shop"), await shop.start("b.members.shop")
    await until(lambda: len(first.member_list.members) == len(second.member_list.members) == 2)
    web, jobs, ops = await shop.client("web.shop"), await shop.client("jobs.shop"), await shop.client("ops.shop")
    dev = await shop.client("dev@shop.example")
    member = first.member

    for number in range(8):  # some of each on both members
        assert await second.grain(Price, str(number)).of("tea") == 3
        assert await web.grain(Cart, str(number)).total() == 3
        assert await jobs.grain(Price, str(number)).of("tea") == 3
        with structlog.testing.capture_logs() as logs, pytest.raises(AccessDeniedError) as refused:
            await web.grain(Price, str(number)).of("tea")
        assert "'web.shop' may not call kind 'price', only: 'cart'" in str(refused.value)
        assert refused.value.outcome is Outcome.REJECTED
        assert any("web.shop" in str(line) for line in logs) or number > 1

    total = CallWithJson("cart", "ada", "total", b"", 5.0)
    assert (await call_with_json(web, total)).result == b"3"
    with pytest.raises(AccessDeniedError, match=r"may not call kind 'price'"):
        await call_with_json(web, CallWithJson("price", "ada", "of", b'{"sku": "tea"}', 5.0))

    for viewer in (dev, ops):
        assert (await ask_member(viewer, member, DescribeMember(), MemberDescription, 5.0)).member_id == member.id
    with pytest.raises(AccessDeniedError, match=r"'jobs.shop' may not look \(DescribeMember\)"):
        await ask_member(jobs, member, DescribeMember(), MemberDescription, 5.0)
    with pytest.raises(AccessDeniedError, match=r"'dev@shop.example' may not operate \(DrainMember\)"):
        await ask_member(dev, member, DrainMember(member.id), DrainBegun, 5.0)
    begun = await ask_member(ops, member, DrainMember(member.id), DrainBegun, 5.0)
    assert begun.budget_s > 0
    await first.stopped


@pytest.mark.gate
async def test_non_member_certificate_cannot_join(shop: Shop):
    member = await shop.start("a.members.shop")

    with pytest.raises(ConfigError, match=r"'web.shop' may not be a member"):
        await shop.start("web.shop")
    with pytest.raises(HandshakeError, match=r"'web.shop' may not be a member"):
        await shop.start("web.shop", access=None)
    with pytest.raises(HandshakeError, match=r"'nobody.shop' has no permissions in this cluster"):
        await shop.client("nobody.shop")

    await until(lambda: [one.id for one in member.member_list.members] == [member.member_id])


@pytest.mark.gate
async def test_unauthorized_member_gets_no_calls(shop: Shop):
    """The other process is older and has no policy: nothing makes it leave."""
    stranger = await shop.start("web.shop", access=None)
    member = await shop.start("a.members.shop")

    with structlog.testing.capture_logs() as logs:
        await until(lambda: any(line["event"] == "peer refused" for line in logs))
    assert stranger.member_id in [one.id for one in member.member_list.members]
    assert not member.remote.is_connected(stranger.member.address, stranger.member_id)  # type: ignore[union-attr]


@pytest.mark.slow
async def test_topics_require_permission(shop: Shop):
    await shop.start("a.members.shop")
    news, web = await shop.client("news.shop"), await shop.client("web.shop")
    heard: list[object] = []

    async def hear(context: Any) -> None:
        heard.append(context.message)

    await news.subscribe("prices", hear)
    await news.publisher().publish("prices", "tea is cheap")

    await until(lambda: heard == ["tea is cheap"])
    with pytest.raises(AccessDeniedError, match=r"'dbgrains.topic'"):
        await web.publisher().publish("prices", "coffee too")


@pytest.mark.parametrize(("first", "until"), [(b"", b"cart/total0"), (b"cart/total/", b"price0")])
async def test_search_cannot_leave_its_index(shop: Shop, first, until):
    await shop.start("a.members.shop")
    web = await shop.client("web.shop")

    with pytest.raises(AccessDeniedError):
        await find_entries(web, FindGrains("cart", "total", "", first, until, count=10))


@pytest.mark.gate
async def test_relay_does_not_bypass_policy(shop: Shop):
    first, second = await shop.start("a.members.shop"), await shop.start("b.members.shop")
    await until(lambda: len(first.member_list.members) == len(second.member_list.members) == 2)
    web = await shop.client("web.shop")

    with pytest.raises(AccessDeniedError, match=r"'web.shop' may not call kind 'price'"):
        await send(web, first, relay_name(second.member_id, "@grain/price/x"), DescribeMember())


@pytest.mark.gate
async def test_call_permission_cannot_deactivate(shop: Shop):
    member = await shop.start("a.members.shop")
    web = await shop.client("web.shop")
    assert await web.grain(Cart, "ada").visits() == 1

    for message in (PoisonPill(), Stop()):
        with pytest.raises(AccessDeniedError, match=r"'web.shop' may not stop actors or grains"):
            await send(web, member, "@grain/cart/ada", message)

    assert await web.grain(Cart, "ada").visits() == 2


@pytest.mark.gate
@pytest.mark.parametrize("name", ["web.shop", "jobs.shop"])
async def test_system_stop_requires_operate_permission(shop: Shop, name: str):
    member = await shop.start("a.members.shop")
    client = await shop.client(name)
    actor = member.system.root.spawn(Props.from_producer(Echo))

    client.remote.post_system(actor, Stop())  # type: ignore[union-attr]
    with suppress(AccessDeniedError):  # comes behind it, and is refused to the first of the two
        await send(client, member, actor.id, DescribeMember(), Lane.SYSTEM)

    assert await member.system.root.request_async(actor, "still here", 5.0) == "still here"
