"""An invalid kind is rejected when the kind or the cluster is constructed, with a suggested fix."""

from typing import Any

import pytest

from dbgrains import Cluster, ClusterKind, ConfigError, Context, Grain, Props, SingleNodeIdentityLookup
from dbgrains.api.generated import ServiceActor


class Cart:
    def receive(self, context: Context) -> None: ...


def test_class_instead_of_props_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"kind 'cart': got .*Cart.*Props\.from_producer"):
        ClusterKind("cart", Cart)  # type: ignore[arg-type]


class Greeter(Grain):
    def __init__(self, greeting: str = "Hello") -> None:
        self.greeting = greeting

    async def greet(self, name: str) -> str:
        return f"{self.greeting} {name}"


class Counter(Grain):
    def __init__(self) -> None:
        self.count = 0

    async def add(self) -> int:
        self.count += 1
        return self.count


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        (Greeter("Hi"), r"an instance of Greeter; expected the class, .*Greeter\.kind\(lambda: Greeter\(\.\.\.\)\)"),
        (Cart, r'the class Cart; expected ClusterKind\("cart", Props\.from_producer\(Cart\)\)'),
        (Greeter.kind, r"the function Grain\.kind; expected Greeter\.kind\(\), with parentheses"),
        (Props.from_producer(Cart), r'.*; expected a kind with a name, ClusterKind\("cart", props\)'),
        (ServiceActor, r"the class ServiceActor; expected ServiceActor\.kind\(\.\.\.\), with your class"),
        (ClusterKind, "the class ClusterKind; expected a subclass of Grain, or a ClusterKind"),
        ("cart", "'cart'; expected a subclass of Grain, or a ClusterKind"),
    ],
    ids=["object", "actor", "method", "props", "generated actor", "ClusterKind", "text"],
)
def test_invalid_kind_gets_suggestion(wrong: Any, text: str) -> None:
    with pytest.raises(ConfigError, match=f"kinds: got {text}"):
        Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[wrong])


def test_instance_instead_of_class_is_rejected() -> None:
    with pytest.raises(ConfigError, match="got an instance of Counter; expected the class"):
        Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[Counter()])  # type: ignore[list-item]
