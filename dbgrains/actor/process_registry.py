"""Resolves a PID to its process.

IDs are generated (`$1`, `$2`, ...) or chosen by the user. A namespace such as `@grain` lets another layer resolve all
IDs under it, without a registry entry for each.
"""

from collections.abc import Callable
from functools import partial

from dbgrains.actor.pid import LOCAL_ADDRESS, PID
from dbgrains.actor.process import Process
from dbgrains.errors import InvalidIdentityError, NameTakenError
from dbgrains.model.identity import check_name, plain

type Finder = Callable[[], Process | None]
"""Looks up the process for one ID. The result can change from call to call."""

type FinderOf = Callable[[str], Finder | None]
"""Returns a finder for the rest of an ID, or None if the namespace does not own it, as with a grain's child actor."""


class ProcessRegistry:
    """The addressable processes of one system."""

    def __init__(self, stand_in: Callable[[PID], Process]) -> None:
        """`stand_in` returns the process that takes the messages for a PID that does not exist."""
        self._stand_in = stand_in
        self._processes: dict[str, Process] = {}
        self._namespaces: dict[str, FinderOf] = {}
        self._last_id = 0
        self.address = LOCAL_ADDRESS
        """This system's address. PIDs with this address or LOCAL_ADDRESS are local."""
        self.member_id = ""
        """The member ID in local PIDs. Empty while the system has no address."""
        self.member_ids: set[str] = set()
        """Every member ID that this process has had. A local PID may contain an earlier one."""
        self.remote: Callable[[PID], Process] | None = None
        """Resolves a remote PID. The remote layer sets it."""

    def next_id(self) -> str:
        self._last_id += 1
        return f"${self._last_id}"

    def get(self, id: str) -> Process | None:
        process = self._processes.get(id)
        if process is not None:
            return process
        finder = self._finder_in_namespace(id)
        return None if finder is None else finder()

    def finder(self, id: str) -> Finder:
        """Return a faster equivalent of `get(id)`. It is valid until its namespace is removed."""
        if finder := self._finder_in_namespace(id):
            return finder
        if id.startswith("@"):  # its namespace may be added later
            return partial(self.get, id)
        return partial(self._processes.get, id)

    def add(self, id: str, process: Process) -> None:
        """Register `process`. Raises NameTakenError if the id is taken."""
        if id in self._processes:
            raise NameTakenError(
                f"actor name {id!r} is taken by {self._processes[id]!r}; it is free once that actor has stopped"
            )
        self._processes[id] = process

    def remove(self, id: str) -> None:
        self._processes.pop(id, None)

    def add_namespace(self, namespace: str, finder_of: FinderOf) -> None:
        """Resolve IDs of the form `<namespace>/<rest>` with `finder_of(rest)()`. `namespace` starts with @."""
        if not namespace.startswith("@") or "/" in namespace:
            raise InvalidIdentityError(f"namespace: got {namespace!r}; expected a name that begins with @, without /")
        self._namespaces[namespace] = finder_of

    def remove_namespace(self, namespace: str) -> None:
        self._namespaces.pop(namespace, None)

    def _finder_in_namespace(self, id: str) -> Finder | None:
        if not id.startswith("@"):
            return None
        namespace, _, rest = id.partition("/")
        finder_of = self._namespaces.get(namespace)
        return finder_of(rest) if finder_of is not None else None

    def is_local(self, pid: PID) -> bool:
        """True if `pid` belongs to this process, under any of its addresses and member IDs."""
        address = pid.address
        return address == LOCAL_ADDRESS or (
            address == self.address and (not pid.member_id or pid.member_id in self.member_ids)
        )

    def resolve(self, pid: PID) -> Process:
        """Return the process for `pid`, or a dead letter process if there is none."""
        process: Process | None
        if pid.address == LOCAL_ADDRESS and (process := self._processes.get(pid.id)) is not None:
            return process
        if self.is_local(pid):
            process = self.get(pid.id)
            if process is not None:
                return process
        elif self.remote is not None and pid.address != self.address:
            return self.remote(pid)
        return self._stand_in(pid)

    def local_processes(self) -> list[Process]:
        return list(self._processes.values())

    def __len__(self) -> int:
        return len(self._processes)


def check_actor_name(name: object) -> str:
    """Validate a user's actor name. It follows the rules for identities, and must not start with $ or @."""
    checked = check_name("actor name", plain(name))
    if checked[0] in "$@":
        raise InvalidIdentityError(
            f"actor name: got {checked!r:.80}; names that begin with $ or @ belong to the system"
        )
    return checked
