"""An argument of the wrong type is rejected early, with its name and the expected type."""

from collections.abc import Callable
from typing import Any

import pytest

from dbgrains import (
    AccessPolicy,
    ActorSystem,
    ActorSystemConfig,
    Behavior,
    ClusterConfig,
    ClusterKind,
    ConfigError,
    Directive,
    ExponentialBackoff,
    GossipConfig,
    Grain,
    LabelledStrategy,
    LocalAffinityStrategy,
    MemorySubscriberStore,
    NearCallerStrategy,
    OneForOne,
    Props,
    PublishingErrorDecision,
    RemoteConfig,
    RoundRobinStrategy,
    TlsConfig,
    Topics,
    TopicsConfig,
    run,
)
from dbgrains.asgi import cluster_lifespan, health_app


class User:
    def receive(self, context: object) -> None: ...


class Misspelt:
    def recieve(self, context: object) -> None: ...


class WithMessage:
    def receive(self, context: object, message: object) -> None: ...


class Cart(Grain):
    async def add(self) -> None: ...


def make_cluster() -> None: ...


PROPS = Props.from_producer(User)
WRONG: list[tuple[Callable[[], Any], str]] = [
    (lambda: ClusterConfig(lease={"ttl_s": 3.0}), "lease: got {'ttl_s': 3.0}; expected lease=LeaseConfig(ttl_s=3.0)"),
    (
        lambda: ClusterConfig(gossip=GossipConfig),
        "gossip: got the class GossipConfig; expected gossip=GossipConfig(...)",
    ),
    (lambda: ClusterConfig(rejoin="no"), "rejoin: got 'no'; expected True or False"),
    (lambda: ClusterConfig(rejoin=None), "rejoin: got None; expected True or False"),
    (lambda: AccessPolicy(members=["*"], enforced=None), "access.enforced: got None; expected True or False"),
    (
        lambda: ClusterConfig(retry_min_s=3),
        "retry_min_s: got 3; expected at most 1, the backoff limit (retry_max_s)",
    ),
    (lambda: TopicsConfig(retry_min_s=30, retry_max_s=1), "topics.retry_min_s: got 30; expected at most 1"),
    (lambda: ClusterConfig(node_name=5), "node_name: got 5 (int); expected text"),
    (lambda: RemoteConfig(tls=True), "remote.tls: got True; expected remote.tls=TlsConfig(...)"),
    (lambda: RemoteConfig(insecure="false"), "remote.insecure: got 'false'; expected True or False"),
    (
        lambda: TlsConfig(certificate_path="a.pem", key_path="-----BEGIN PRIVATE KEY-----\nc2VjcmV0", ca_path="b.pem"),
        "tls.key_path: got the content of a PEM file; expected the path of the file",
    ),
    (
        lambda: TlsConfig(certificate_path=None, key_path="a", ca_path="b"),
        "tls.certificate_path: got None; expected the",
    ),
    (lambda: ActorSystem("a", {"seed": 1}), "config: got {'seed': 1}; expected config=ActorSystemConfig(seed=1)"),
    (lambda: ActorSystem(ActorSystemConfig()), "name: got ActorSystemConfig("),
    (
        lambda: ActorSystemConfig(diagnostics="text"),
        "diagnostics: got 'text'; expected a function that takes a message",
    ),
    (lambda: Topics(MemorySubscriberStore), "Topics: store: got the class MemorySubscriberStore; expected an object"),
    (lambda: Topics(config={"batch_count_max": 1}), "Topics: config: got {'batch_count_max': 1}; expected"),
    (
        lambda: ClusterKind("a", PROPS, local_affinity="no"),
        "kind 'a': local_affinity: got 'no'; expected True or False",
    ),
    (
        lambda: LocalAffinityStrategy(RoundRobinStrategy),
        "otherwise: got the class RoundRobinStrategy; expected an object",
    ),
    (lambda: NearCallerStrategy({"zone": "a"}), "NearCallerStrategy: label: got {'zone': 'a'} (dict); expected text"),
    (lambda: LabelledStrategy("zone"), "labels: got 'zone'; expected a mapping such as {'zone': 'a'}"),
    (
        lambda: OneForOne(Directive.STOP),
        "decider: got <Directive.STOP: 'stop'>; expected a function that takes the exception",
    ),
    (lambda: ExponentialBackoff(jitter="a"), "jitter: got 'a' (str); expected a number > 0"),
    (lambda: Behavior(None), "Behavior: got None; expected a function that takes the context"),
    (lambda: Props.from_function(User), "got the class of an actor; expected Props.from_producer(User)"),
    (lambda: Props.from_producer(Misspelt), "Misspelt has no method `receive(context)`; rename `recieve`"),
    (lambda: Props.from_producer(WithMessage), "expected (self, context), and the message is `context.message`"),
    (lambda: Props.from_producer(Cart), "Cart is a kind itself; pass it: kinds=[Cart]"),
    (lambda: Cart.kind(provider=dict), "kind 'cart': got the class dict as its provider; expected an instance of it"),
    (lambda: PROPS.with_supervisor(OneForOne), "Props.with_supervisor: got the class OneForOne; expected an object"),
    (
        lambda: PROPS.with_receive_middleware("a"),
        "Props.with_receive_middleware: got 'a'; expected a function that takes",
    ),
    (lambda: PublishingErrorDecision.retry_batch_after("1"), "retry_batch_after: got '1' (str); expected a number"),
    (
        lambda: cluster_lifespan("shop"),
        "cluster_lifespan: got 'shop'; expected a Cluster, or a function that makes one",
    ),
    (lambda: health_app(make_cluster), "health_app: got the function make_cluster; expected a Cluster"),
    (lambda: run(make_cluster), "run: got the function make_cluster; expected a Cluster: call it, run(make_cluster())"),
    (lambda: run(User), "run: got the class User; expected a Cluster"),
]


@pytest.mark.parametrize(("make", "text"), WRONG, ids=[text[:50] for _, text in WRONG])
def test_wrong_type_error_suggests_fix(make: Callable[[], Any], text: str):
    with pytest.raises(ConfigError) as caught:
        make()

    assert text in str(caught.value)
    assert "c2VjcmV0" not in str(caught.value)
