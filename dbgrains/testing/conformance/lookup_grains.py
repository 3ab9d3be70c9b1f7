"""The grains and messages of the lookup suite, and the `Witness` that detects duplicate activations."""

import asyncio
from dataclasses import dataclass, field
from typing import Any

from dbgrains.actor.messages import Started, Stopped
from dbgrains.actor.props import Props
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.grains.kind import ClusterKind
from dbgrains.model.identity import ClusterIdentity


@dataclass
class Where:
    """Requests the ID of the member that hosts the grain."""


@dataclass
class Token:
    """Requests the fencing token."""


@dataclass
class Add:
    """Adds `amount` and returns the sum."""

    amount: int = 1


@dataclass
class Nap:
    """Requests a response after a delay."""

    seconds: float


@dataclass
class Note:
    """Appends a number to the sender's log, for ordering tests."""

    sender: str
    number: int


@dataclass
class Notes:
    """Requests the numbers received from a sender."""

    sender: str


@dataclass
class Goodbye:
    """Deactivates the grain."""


MESSAGES = (Where, Token, Add, Nap, Note, Notes, Goodbye)


@dataclass
class Witness:
    """Records every activation and deactivation in this process."""

    live: dict[ClusterIdentity, list[str]] = field(default_factory=dict)
    started: list[tuple[ClusterIdentity, str]] = field(default_factory=list)
    doubles: list[str] = field(default_factory=list)
    """Violations: activations that started while another activation of the same identity was live."""

    def starts(self, context: GrainCell) -> None:
        """Record an activation."""
        here = self.live.setdefault(context.cluster_identity, [])
        if here:
            self.doubles.append(f"{context.cluster_identity} starts on {context.system.id} and lives on {here}")
        here.append(context.system.id)
        self.started.append((context.cluster_identity, context.system.id))

    def stops(self, context: GrainCell) -> None:
        """Record a deactivation."""
        self.live[context.cluster_identity].remove(context.system.id)

    def starts_of(self, kind: str, identity: str) -> int:
        """Return how often a grain has been activated."""
        return sum(1 for name, _ in self.started if name == ClusterIdentity(kind, identity))


class RecordingGrain:
    """A grain that handles all messages of the suite."""

    def __init__(self, witness: Witness) -> None:
        self.witness = witness
        self.sum = 0
        self.notes: dict[str, list[int]] = {}

    async def receive(self, context: GrainCell) -> Any:
        match context.message:
            case Started():
                self.witness.starts(context)
            case Stopped():
                self.witness.stops(context)
            case Where():
                return context.system.id
            case Token():
                return context.token
            case Add(amount):
                self.sum += amount
                return self.sum
            case Nap(seconds):
                await asyncio.sleep(seconds)
                return "rested"
            case Note(sender, number):
                self.notes.setdefault(sender, []).append(number)
                return number
            case Notes(sender):
                return self.notes.get(sender, [])
            case Goodbye():
                context.deactivate()
                return "gone"
        return None


def grain_kind(name: str, witness: Witness, **options: Any) -> ClusterKind:
    return ClusterKind(name, Props.from_producer(lambda: RecordingGrain(witness)), **options)
