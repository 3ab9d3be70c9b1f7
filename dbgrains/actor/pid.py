"""PID: the address of one actor, or of one activation of a grain."""

from dataclasses import dataclass
from typing import Final

LOCAL_ADDRESS: Final = "local"
"""The address in the PIDs of a system without remoting. It is replaced when a PID is sent to another process."""


@dataclass(frozen=True, slots=True)
class PID:
    """The address of one actor: a process, and the actor's ID in that process.

    `address` is host:port, `client:<id>` for a process without an inbound port, or `LOCAL_ADDRESS`. `member_id`
    identifies the incarnation of the process, so that a new process on the same port rejects messages for its
    predecessor. It is empty in a PID that you construct yourself.
    """

    address: str
    id: str
    member_id: str = ""

    def child(self, name: str) -> PID:
        """Return the PID of the child with this name."""
        return PID(self.address, f"{self.id}/{name}", self.member_id)

    def __str__(self) -> str:
        return f"{self.address}/{self.id}"
