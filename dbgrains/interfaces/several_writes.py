"""WritesSeveral: the capability of a state store on which `@transaction(across=True)` depends."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

from dbgrains.interfaces.capabilities import as_given, capability, obstacle_to_several_writes
from dbgrains.interfaces.state_store import FencedContext, SaveReply, Write
from dbgrains.model.identity import ClusterIdentity


@dataclass(frozen=True, slots=True)
class FencedWrite:
    """One grain's part of a commit, with the activation and the version that it depends on."""

    cluster_identity: ClusterIdentity
    member: str
    token: int
    version: int
    write: Write | None
    """None if the grain was only read. Its token and version are still checked."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """The reason why `write_several` has applied nothing."""

    position: int
    """The index of the part that was rejected."""
    reply: SaveReply


class WritesSeveral(Protocol):
    """A StateStore that can write several records atomically."""

    async def write_several(self, activation: FencedContext, parts: Sequence[FencedWrite]) -> Rejection | None:
        """Check each part like `write`, and then apply all of them or none. `activation` is that of the sender.

        The parts are of different grains, and those with a write come first. A retry is recognized by the ID of the
        first write alone, because the other grains may have been written again since.
        """


def why_not_several(backend: object) -> str:
    """The reason why a store or an identity storage cannot write several records. Empty if it can."""
    backend = as_given(backend)
    if capability(backend, WritesSeveral) is None:
        return f"{type(backend).__qualname__} has no method `write_several`"
    cls: type = type(backend)
    return _why_bypassed(cls) or obstacle_to_several_writes(backend)


@lru_cache(maxsize=64)
def _why_bypassed(cls: type) -> str:
    """For example, a subclass encrypts values in `write`. An inherited or forwarded `write_several` would skip that."""
    owner = next((base for base in cls.__mro__ if {"write", "write_several"} & vars(base).keys()), None)
    if owner is not None and "write_several" not in vars(owner):
        return f"{owner.__qualname__} defines `write`, so it must also define `write_several`"
    return ""
