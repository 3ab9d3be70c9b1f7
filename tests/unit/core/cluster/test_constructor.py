"""The constructor of `Cluster` checks its arguments, and needs no event loop."""

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    ConfigError,
    ConsistentHashIdentityLookup,
    DbIdentityLookup,
    Grain,
    IdentityLookup,
    InMemoryAgent,
    InMemoryProvider,
    LeaseConfig,
    PartitionIdentityLookup,
    SingleNodeIdentityLookup,
    Topics,
)


class Cart(Grain):
    """A kind."""


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        (
            {"lookup": SingleNodeIdentityLookup},
            "lookup: got the class SingleNodeIdentityLookup; expected an object such as",
        ),
        ({"lookup": "redis://h"}, "lookup: got 'redis://h'"),
        ({"provider": "redis://h"}, r"provider: got 'redis://h'; expected an object such as RedisProvider\(url\)"),
        ({"provider": InMemoryProvider}, "provider: got the class InMemoryProvider"),
        (
            {"provider": SingleNodeIdentityLookup()},
            r"provider: got .*; expected an object such as RedisProvider\(url\)",
        ),
        ({"kinds": Cart}, r"kinds: got .*Cart.*; expected a list of them"),
        ({"messages": [Cart()]}, r"messages: got .*; expected classes, such as messages=\[OrderPlaced\]"),
        ({"messages": ["Cart"]}, "messages: got 'Cart'; expected classes"),
        ({"messages": "Cart"}, "messages: got 'Cart'; expected a list of them"),
        ({"messages": Cart}, "messages: got the class Cart; expected a list of them"),
        ({"config": {"rejoin": False}}, r"config: got .*; expected config=ClusterConfig\(rejoin=False\)"),
        ({"config": LeaseConfig.fast()}, r"config: got .*; expected config=ClusterConfig\(lease=LeaseConfig\(...\)\)"),
        ({"config": ClusterConfig}, r"config: got the class ClusterConfig; expected config=ClusterConfig\(...\)"),
        ({"remote": {"port": 0}}, r"remote: got .*; expected remote=RemoteConfig\(port=0\)"),
        ({"remote": "127.0.0.1:80"}, r"remote: got '127.0.0.1:80'; expected remote=RemoteConfig\(...\)"),
        ({"extensions": [Topics]}, r"extensions: got the class Topics; expected an object such as Topics\("),
        ({"extensions": Topics()}, r"extensions: got Topics\(None\); expected a list of them"),
        ({"system": "shop"}, "system: got 'shop'; expected an ActorSystem"),
        ({"transport": "tcp"}, "transport: got 'tcp'"),
        ({"client": "no"}, "client: got 'no'; expected True or False"),
    ],
)
async def test_component_of_wrong_type_is_named(wrong, text):
    with pytest.raises(ConfigError, match=text):
        Cluster(**{"name": "shop", "lookup": SingleNodeIdentityLookup()} | wrong)


@pytest.mark.parametrize("lookup", [PartitionIdentityLookup(), ConsistentHashIdentityLookup()])
async def test_unsupported_available_guarantee_is_rejected(lookup: IdentityLookup):
    kinds = [Cart.kind(guarantee="available")]

    with pytest.raises(ConfigError, match=r"kind 'cart' has guarantee='available', but with \w+IdentityLookup every"):
        Cluster(name="shop", lookup=lookup, kinds=kinds)

    Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=kinds)


def test_url_is_rejected_as_storage():
    with pytest.raises(ConfigError, match=r"storage: got 'redis://h'; .*RedisIdentityStorage\(url\)"):
        DbIdentityLookup("redis://h")  # type: ignore[arg-type]


def test_constructor_needs_no_event_loop():
    cluster = Cluster(name="early", provider=InMemoryProvider(InMemoryAgent()), lookup=SingleNodeIdentityLookup())

    assert cluster.state.value == "new"


def test_topics_and_reminders_need_no_event_loop():
    cluster = Cluster("early", redis="redis://localhost")

    assert cluster.state.value == "new"
