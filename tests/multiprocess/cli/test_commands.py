"""The commands as an operator types them: those of docs/reference/cli.md, against members and a real Redis."""

import asyncio
import json
import re
import shlex
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path

import pytest

from dbgrains import Cluster, Grain, GrainError, NonRetryableError, RequestCancelledError, Topics, TopicsConfig
from dbgrains.demo.counter import KIND, Counter
from dbgrains.demo.members import client_cluster
from dbgrains.management.client.reminders import read_reminders
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.commands import run
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "cli.md"
GRAINS = ["click-counter", *(f"with/slash {number}" for number in range(29))]
REQUEST_TIMEOUT_S = 30.0


async def test_documented_commands_inspect_and_drain():
    """`run`, `demo` and `bench` are left out: they start clusters of their own, which other tests do. The members here
    keep no reminders and no typed grains to `call` or `find`, and some commands go on until Ctrl-C."""
    lines = re.findall(r"^\$ dbgrains (.+?) +# ", PAGE.read_text(encoding="utf-8"), flags=re.MULTILINE)
    others = ("run", "demo", "bench", "jobs", "reminders", "workflows", "topics", "dashboard", "call", "find", "index")
    others += ("state", "migrate", "export", "import", "forget", "schema")  # they need a program, a file or no cluster
    commands = [line for line in lines if shlex.split(line)[0] not in others and "--follow" not in line]
    outputs: dict[str, str] = {}
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        where = {"DBGRAINS_REDIS": redis.url, "DBGRAINS_CLUSTER": "shop"}
        members: dict[str, MemberProcess] = {}
        for node in ("a", "b"):
            arguments = ("--redis", redis.url, "--cluster", "shop", "--node", node, "--with-parent")
            started = await MemberProcess.start("dbgrains.demo.member", *arguments)
            members[node] = await stack.enter_async_context(started)
        client = await stack.enter_async_context(client_cluster(redis.url, "shop"))
        for name in GRAINS:
            await client.grain(Counter, name, timeout=REQUEST_TIMEOUT_S).read()
        hosts = {name: (await client.get(name, KIND, timeout=REQUEST_TIMEOUT_S)).member_id for name in GRAINS}

        for line in sorted(commands, key=lambda line: line.startswith(("end", "drain"))):
            code, outputs[line], errors = await run(*shlex.split(line), "--timeout", "30", **where)
            assert code == 0, f"{line}: {outputs[line]}{errors}"
        left = await members["a"].wait(60.0)
        refused, refusal, _ = await run("drain", "b", "--json", "--timeout", "30", **where)

    described = json.loads(outputs["members --json"])
    assert {one["id"] for one in described} == {one.announcement["member_id"] for one in members.values()}
    assert sum(one["activations"][KIND] for one in described) == len(GRAINS), "looking activates nothing"
    found = json.loads(outputs["where counter/click-counter --json"])
    assert (found["member"], found["active"]) == (hosts["click-counter"], True)
    assert found["token"] > 0
    assert 0 < found["may_act_s"] <= 3.0, "the lease of the demo"
    assert 0 <= found["lease_age_s"] <= 3.0
    listed = json.loads(outputs["activations --json --limit 0"])
    assert listed["counts"][KIND] == len(GRAINS)
    assert {row["identity"]: row["member"] for row in listed["activations"]} == hosts

    assert "2 members of shop" in outputs["members"]
    assert "counter/click-counter is idle on" in outputs["why counter/click-counter"]
    assert f"shop: 2 members, {len(GRAINS)} grains" in outputs["top"]
    assert outputs["events"].count(" joined ") >= 2
    assert re.search(r"lease was renewed \d\.\d s ago", outputs["where counter/click-counter"])
    assert "lease is valid for another" in outputs["where counter/click-counter"]
    assert f"{len(GRAINS)} of {KIND} are active" in outputs["activations --kind counter --limit 20"]
    for check in ("version", "role", "latency", "persistence", "eviction", "memory", "clock", "port"):
        assert check in outputs["doctor"]
    assert re.match(r"counter/click-counter is being deactivated on [ab]\.", outputs["end counter/click-counter"])
    assert "has left after" in outputs["drain a"]
    assert left == 0
    assert refused == 2
    assert "last that hosts" in json.loads(refusal)["error"]["text"]


async def test_unknown_kind_or_member_is_rejected():
    """`drain ""` is what a shell makes of a variable that is not set: it must not drain the only member."""
    commands = [("where", "cuonter/1"), ("activations", "--kind", "cuonter"), ("drain", "", "--force")]
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        where = ("--redis", redis.url, "--cluster", "shop")
        started = await MemberProcess.start("dbgrains.demo.member", *where, "--with-parent")
        await stack.enter_async_context(started)
        async with client_cluster(redis.url, "shop") as client:
            await client.grain(Counter, "1", timeout=REQUEST_TIMEOUT_S).read()

        ends = [await run(*command, *where, "--timeout", "30", "--json") for command in commands]

    assert [code for code, _, _ in ends] == [2, 2, 2], ends
    of_where, of_activations, of_drain = (json.loads(output)["error"]["text"] for _, output, _ in ends)
    assert of_where == of_activations
    assert of_where.startswith("no member of cluster 'shop' hosts kind 'cuonter'; they host: counter")
    assert of_drain.startswith("no member of cluster 'shop' called ''")


class Subscription(Grain):
    """Has a reminder that fails as long as the bank is closed."""

    bank_is_open = False
    renewed = asyncio.Event()

    async def start(self) -> None:
        await self.reminders.set("renew", self.renew, after=timedelta(0), attempts=1)

    async def renew(self) -> None:
        if not self.bank_is_open:
            raise GrainError("the bank is closed")
        self.renewed.set()

    async def hang(self) -> None:
        await asyncio.Event().wait()

    async def has_failed(self) -> bool:
        return any(reminder.failed for reminder in await self.reminders.list())


async def test_failed_reminders_are_listed_and_retried():
    async with EmbeddedRedis() as redis, Cluster("shop", kinds=[Subscription], redis=redis.url) as cluster:
        where = ("--redis", redis.url, "--cluster", "shop", "--timeout", "30")
        ada = cluster.grain(Subscription, "ada", timeout=30)
        await ada.start()
        async with asyncio.timeout(30):
            while not await ada.has_failed():
                await asyncio.sleep(0.1)

        listed = await run("reminders", "--failed", "--json", *where)
        Subscription.bank_is_open = True
        retried = await run("reminders", "--retry", "subscription/ada renew", *where)
        async with asyncio.timeout(30):
            await Subscription.renewed.wait()
            while await ada.has_failed():
                await asyncio.sleep(0.1)
        again = await run("reminders", "--retry", "subscription/ada renew", *where)
        all_of_them = await run("reminders", "--retry-failed", "--json", *where)
        code, output, _ = await run("reminders", *where)

    assert listed[0] == 1
    [row] = json.loads(listed[1])
    assert (row["identity"], row["name"], row["attempts"], row["failed"]) == ("ada", "renew", 1, True)
    assert "the bank is closed" in row["error"]
    assert (retried[0], again[0], code) == (0, 1, 0)
    assert "Retrying 'renew' of subscription/ada" in retried[1]
    assert "(UTC)" in output
    assert "0 reminders of shop" in output
    assert (all_of_them[0], json.loads(all_of_them[1])) == (0, [])


async def test_why_lists_failed_jobs_of_inactive_grain():
    class Mailer(Grain):
        async def send(self) -> None:
            self.context.deactivate()
            raise NonRetryableError("no such address")

    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("shop", kinds=[Mailer], redis=redis.url) as cluster,
    ):
        await cluster.outbox.call(cluster.grain(Mailer, "ada@example.com").send)
        await until(lambda: read_reminders(cluster, "", 0, failed=True), timeout=30)

        found = await run("why", "mailer/ada@example.com", "--redis", redis.url, "--cluster", "shop", "--timeout", "30")

    assert re.search(r"ada@example.com.send has failed.*no such address", found[1], re.DOTALL), found


async def test_topics_show_subscribers_and_retention():
    topics = Topics(keep={"orders": timedelta(hours=1)})
    async with EmbeddedRedis() as redis, Cluster("shop", extensions=[topics], redis=redis.url) as cluster:
        where = ("--redis", redis.url, "--cluster", "shop", "--timeout", "30")

        async def hang(context: object) -> None:
            await asyncio.Event().wait()

        await cluster.subscribe("orders", hang, guarantee="at_least_once", timeout=30)
        for number in range(3):
            await cluster.publisher().publish("orders", {"number": number}, timeout=30)

        listed, shown, read = await asyncio.gather(
            run("topics", "--json", *where),
            run("topics", "orders", "--json", *where),
            run("topics", "orders", "--from", "first", "--limit", "3", "--json", *where),
        )

    assert (listed[0], shown[0], read[0]) == (0, 0, 0), (listed, shown, read)
    [row] = [row for row in json.loads(listed[1]) if row["name"] == "orders"]
    assert (row["name"], row["subscribers"], row["unfinished"]) == ("orders", 1, 3)
    view = json.loads(shown[1])
    assert (view["first"], view["subscribers"][0]["behind"]) == (1, 3)
    messages = [json.loads(line) for line in read[1].splitlines()]
    assert [one["message"] for one in messages] == [{"number": number} for number in range(3)]
    assert view["last"] == messages[-1]["position"]


async def test_dead_letters_are_listed_and_redelivered():
    topics = Topics(config=TopicsConfig(deliveries_max=1), keep={"orders": timedelta(hours=1)})
    broken, handled = {0, 2}, []

    async def forward(context) -> None:
        if context.message["number"] in broken:
            raise ConnectionError("the warehouse is down")
        handled.append(context.message["number"])

    async with EmbeddedRedis() as redis, Cluster("shop", extensions=[topics], redis=redis.url) as cluster:
        where = ("--redis", redis.url, "--cluster", "shop", "--timeout", "30")
        await cluster.subscribe("orders", forward, guarantee="at_least_once", timeout=30)
        await cluster.publisher().publish_batch("orders", [{"number": n} for n in range(3)], wait_for="delivered")
        broken.remove(0)

        listed = await run("topics", "orders", "--dead-letters", "--json", *where)
        partly = await run("topics", "orders", "--redeliver", "all", *where)
        broken.clear()
        letters = json.loads(listed[1])
        last = await run("topics", "--redeliver", letters[1]["position"], *where)
        all_again = await run("topics", "--redeliver", "all", *where)
        one_again = await run("topics", "--redeliver", letters[1]["position"], *where)

    assert [one["message"] for one in letters] == [{"number": 0}, {"number": 2}]
    assert (listed[0], partly[0], last[0]) == (0, 1, 0), (listed, partly, last)
    assert "failed: ConnectionError: the warehouse is down" in partly[1]
    assert "0 of 0 dead letters handled" in all_again[1]
    assert one_again[0] != 0
    assert "redelivered already" in " ".join(one_again[2].split())
    assert handled == [1, 0, 2]


async def test_failed_reminders_are_retried_by_kind():
    Subscription.bank_is_open = False
    async with EmbeddedRedis() as redis, Cluster("shop", kinds=[Subscription], redis=redis.url) as cluster:
        where = ("--redis", redis.url, "--cluster", "shop", "--timeout", "30")
        some = [cluster.grain(Subscription, name, timeout=30) for name in ("ada", "bob", "a name with 20% off")]
        for one in some:
            await one.start()
        for one in some:
            await until(one.has_failed, 30)
        Subscription.bank_is_open = True

        _, others, _ = await run("reminders", "--retry-failed", "--kind", "order", *where)
        code, output, errors = await run("reminders", "--retry-failed", "--kind", "subscription", *where)

        for one in some:
            await until(lambda one=one: has_ended(one), 30)
    assert "Retrying 0 reminders" in others
    assert (code, output.strip()) == (0, "Retrying 3 reminders."), errors


async def has_ended(subscription: Subscription) -> bool:
    return not await subscription.has_failed()


async def test_stuck_grain_is_found_and_deactivated():
    async with EmbeddedRedis() as redis, Cluster("shop", kinds=[Subscription], redis=redis.url) as cluster:
        await cluster.grain(Subscription, "ada", timeout=30).has_failed()
        hanging = asyncio.create_task(cluster.grain(Subscription, "ada", timeout=170).hang())

        code, _, errors = await run(
            "call", "subscription/ada", "has_failed", "--redis", redis.url, "--cluster", "shop", "--timeout", "1"
        )
        end = ("end", "subscription/ada", "--redis", redis.url, "--cluster", "shop", "--timeout", "30")
        ended = await run(*end)
        with pytest.raises(RequestCancelledError, match="deactivated by an operator"):
            await hanging
        again = await run(*end)
        forgotten = await run("forget", *end[1:])

    assert ended[0] == 0, ended
    assert "its method hang was cancelled" in ended[1]
    assert again[:2] == (1, "subscription/ada is not active.\n")
    assert forgotten[:2] == (0, "Deleted the data of subscription/ada.\n"), forgotten
    assert code == 2
    assert errors.startswith("subscription/ada.has_failed: no response within 1 s; it ")
    assert "`dbgrains why subscription/ada` to see what is blocking it" in errors


@pytest.mark.smoke
async def test_empty_cluster_hints_at_wrong_name():
    async with EmbeddedRedis() as redis, Cluster("shop", kinds=[Subscription], redis=redis.url):
        code, output, errors = await run("members", "--redis", redis.url, "--cluster", "shpo")

    assert (code, output) == (1, "")
    assert "'shpo' has no members: start one, or correct --cluster" in errors
    assert "Other clusters in this Redis: shop" in errors


async def test_bench_measures_every_layer():
    code, output, errors = await run("bench", "--seconds", "0.3", "--json")

    assert code == 0, errors
    rows = json.loads(output)
    assert len(rows) == 5
    assert all(row["value"] > 0 and row["p50_ms"] <= row["p99_ms"] for row in rows)
