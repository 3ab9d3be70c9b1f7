"""Members with different `keep`, and the warnings about subscriptions that a restart would break."""

from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, Topics
from dbgrains.testing.cluster_fixture import cluster_of

KEEP = {"orders/*": timedelta(days=7)}


class Mailer(Grain):
    async def on_receive(self, order: int) -> None: ...


async def mail(context): ...


async def test_keep_applies_to_all_members():
    keeps, topics = iter([{}, KEEP]), [f"orders/{number}" for number in range(20)]
    async with cluster_of(1, extensions=lambda: [Topics(keep=next(keeps))]) as fixture:
        (old,) = fixture.members
        for topic in topics[:10]:
            await old.publisher().publish(topic, "before")

        new = await fixture.add_member()
        for topic in topics:
            await new.publisher().publish(topic, "during")
        await fixture.leave(old)

        for topic in topics:
            await new.publisher().publish(topic, "after")
            assert (await anext(new.messages(topic, start="first"))).value == "during"


async def test_unshareable_keep_still_applies():
    keep = {f"orders/{number}": timedelta(days=1) for number in range(5000)}
    with capture_logs() as logs:
        async with cluster_of(1, extensions=lambda: [Topics(keep=keep)]) as fixture:
            await fixture.members[0].publisher().publish("orders/7", "tea")

            assert (await anext(fixture.members[0].messages("orders/7", start="first"))).value == "tea"
    assert any("too long to share" in line["event"] for line in logs)


@pytest.mark.parametrize(
    ("prefix", "subscriber", "options", "remedy"),
    [
        ("news", Mailer, {}, "keep="),
        ("news", mail, {}, "keep="),
        ("news", mail, {"guarantee": "at_most_once"}, None),
        ("orders", mail, {}, "start="),
        ("orders", mail, {"start": "first"}, None),
        ("orders", Mailer, {}, None),
    ],
)
async def test_volatile_at_least_once_warns_once(prefix, subscriber, options, remedy):
    async with Cluster("shop", kinds=[Mailer], extensions=[Topics(keep=KEEP)]) as cluster:
        with capture_logs() as logs:
            for name in "ab":
                who = cluster.grain(Mailer, name) if subscriber is Mailer else subscriber
                await cluster.subscribe(f"{prefix}/{name}", who, **{"guarantee": "at_least_once", **options})

    remedies = [line["help"] for line in logs if "at-least-once" in line["event"]]
    assert [remedy in text for text in remedies] == ([True] if remedy else [])
