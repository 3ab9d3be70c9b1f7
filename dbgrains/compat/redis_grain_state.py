"""A grain's value with explicit load and save. Prefer `State`, which is declared on the class.

    state = RedisGrainState(context, int, default=0)
    await state.load()                 # in Started: the value outlives activations and members
    await state.save(state.value + 1)

The value is the grain's unnamed state field, and a `StateSession` saves it like a declared field. The difference is
that a conflict does not recreate the grain, which can `load` and save again.

A failover can lose an acknowledged write that the replica had not received. `durability="replicated"` waits for a
replica. That costs a round trip and makes loss much less likely, but asynchronous replication cannot rule it out.
"""

from __future__ import annotations

from copy import deepcopy
from datetime import timedelta
from typing import Any, Final, TypeVar, cast, overload

from dbgrains.config import described
from dbgrains.config.durability import check_durability
from dbgrains.errors import ConfigError, StateError, StorageUnavailableError
from dbgrains.interfaces.capabilities import capabilities_of
from dbgrains.interfaces.state_store import UNNAMED, FencedContext, SaveCode, SaveReply
from dbgrains.lookups.db.storage import IdentityStorage
from dbgrains.state.commit.value_in_memory import ValueInMemory, ValueSpec
from dbgrains.state.encoding.versioned import TypeHistory, VersionedCodec
from dbgrains.state.saved_value import SavedValue
from dbgrains.state.session import StateSession, session_of
from dbgrains.state.store_selection import Durability, store_with_records

T = TypeVar("T")
V = TypeVar("V")

_BYTES_MAX: Final = 512 * 1024 * 1024
"""Redis's limit on a value. Declared state has a smaller limit, but applications written for 0.1.0 may save more."""


class RedisGrainState(SavedValue[T]):
    """A persistent value for the grain of `context`. `type` can be any type that a grain method can take.

    New code should declare a `State` in a `transactional=True` class.

    A copy of `default` is used if nothing was saved or the value was cleared. With `durability="replicated"`, `save`
    waits for a replica. `storage` defaults to that of the cluster's lookup. Concurrent calls are applied one at a time.
    Raises ConfigError if `type` cannot be stored, or if a multi-process cluster has no activation records to fence
    with.

    StateConflictError means that the stored version differs from the loaded one: `load`, then save again.
    StateLostError means that it is older, because the database lost an acknowledged write: `load`, and decide whether
    to save again. Only a save detects such a loss. The value is stored in Redis, so the cluster needs `redis=`.
    """

    @overload
    def __init__(
        self: RedisGrainState[V],
        context: FencedContext,
        type: type[V],
        *,
        default: V,
        durability: Durability = "primary",
        storage: IdentityStorage | None = None,
    ) -> None: ...

    @overload
    def __init__(
        self: RedisGrainState[V | None],
        context: FencedContext,
        type: type[V],
        *,
        default: None = None,
        durability: Durability = "primary",
        storage: IdentityStorage | None = None,
    ) -> None: ...

    def __init__(
        self,
        context: FencedContext,
        type: type[Any],
        *,
        default: Any = None,
        durability: Durability = "primary",
        storage: IdentityStorage | None = None,
    ) -> None:
        if not hasattr(context, "system"):
            raise ConfigError(
                f"RedisGrainState: got {described(context)}; expected the context of a grain, as in "
                "RedisGrainState(self.context, int)"
            )
        identity = str(context.cluster_identity)
        # All state of a grain is in one stored record, which a *session* reads and writes. A class that declares state
        # already has a session, and this value must share it, or their writes would conflict. The value is stored in
        # the record's field `UNNAMED`.
        session = session_of(getattr(getattr(context, "actor", None), "grain", None))
        if session is not None and session.keeps_unnamed:
            raise ConfigError(
                f"state of {identity}: its class declares a State, which is stored in the field that RedisGrainState "
                "uses. Declare this one as another State"
            )
        if (
            session is not None
            and check_durability(durability) == "replicated"
            and capabilities_of(session.store).durability != "replicated"
        ):
            raise ConfigError(
                f"state of {identity}: got durability={durability!r}, but its class declares states, which are saved "
                "with it and wait for no replica. Pass `durability` to Cluster(...) instead"
            )
        if session is None:  # the class declares no state, so this value gets its own session
            store = store_with_records(context, storage, durability)
            session = _LenientSession(cast("Any", context), store)  # a test may pass a fake context
        codec = VersionedCodec("RedisGrainState", type, TypeHistory(None, None))
        spec = ValueSpec(codec, make_default=lambda: deepcopy(default), bytes_max=_BYTES_MAX)
        super().__init__(ValueInMemory(session, spec, UNNAMED))
        self._memory.current = deepcopy(default)
        session.values += (self._memory,)

    @property
    def version(self) -> int:
        """The latest known version, or 0 before the first write."""
        return self._memory.session.version

    async def load(self) -> T:
        """Read the stored value into `value`, and return it."""
        stored = await self._memory.session.reload()
        self._memory.load(stored.values.get(UNNAMED))
        return self.value

    def save_later(self, *, within: float | timedelta) -> None:
        """Not supported: only declared state is saved when its grain stops."""
        raise ConfigError("save_later needs a `State` that is declared on the grain's class, not a RedisGrainState")

    def __repr__(self) -> str:
        return f"RedisGrainState({self._memory.session.what}, version={self.version})"


class _LenientSession(StateSession):
    """Reads and writes the stored record of a `RedisGrainState`. After a version conflict it only raises: the grain
    stays active, and decides whether to load and save again. A newer version is loaded before the next turn.
    """

    after_conflict = "load it, then save again"

    _is_outdated = False
    """True if a newer version is stored."""

    def _end(self, reply: SaveReply) -> StateError:
        self._is_outdated = reply.code is SaveCode.CONFLICT and reply.version > self.version
        return self._error_for(reply)

    async def _try_to_settle(self, wait_s: float) -> bool:
        """Recover after a failed write, before the next turn. Returns False if the store is still unavailable.

        The base class resolves writes with an unknown outcome. This one also loads a newer stored version.
        """
        if not await super()._try_to_settle(wait_s):
            return False
        if self._is_outdated:
            try:
                stored = await self.open()
            except StorageUnavailableError:
                return False
            self._is_outdated = False
            for value in self.values:  # each is a `RedisGrainState`, whose field in the record has no name
                value.load(stored.values.get(UNNAMED))
        return True
