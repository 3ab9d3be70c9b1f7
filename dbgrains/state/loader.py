"""DeclaredStateLoader: the one object through which the core reaches declared state.

It validates a class when that is defined, and loads each activation's state before `on_started`. Its other methods pass
the core's requests on to the modules for searches, idempotency keys, group commit and `save_later`. Start with `load`.
"""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import timedelta
from typing import Any, Final, cast, final
from weakref import WeakSet

from dbgrains.core.cluster.extensions import Slot
from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.class_errors import reject
from dbgrains.core.grains.context import GrainBase, StateSeen, StatesSeen
from dbgrains.core.grains.method import IS_TRANSACTION, GrainMethod
from dbgrains.core.grains.type_variables import OpenTypeError
from dbgrains.errors import ConfigError, DbgrainsError, StorageUnavailableError
from dbgrains.errors.failure_text import text_of
from dbgrains.interfaces.capabilities import as_given
from dbgrains.interfaces.state_index import (
    FindGrains,
    FoundGrains,
    IndexProgress,
    ReadValues,
    ValuesRead,
    lacks,
    no_index_changes,
)
from dbgrains.interfaces.state_store import UNNAMED
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity
from dbgrains.serialization.field_options import hidden_dict_keys
from dbgrains.state.checks.call_check import CallCheck, check_deactivation
from dbgrains.state.declaration import Declaration, check_unnamed, declarations_of, indexes_of
from dbgrains.state.deletion.expiry import keep_alive
from dbgrains.state.deletion.resubscribing import resubscribe, resubscription_in
from dbgrains.state.group_commit.transactions import GroupTransaction, can_start_group, commits_alone
from dbgrains.state.last_saves import report_lost_saves, save_before_hook, save_before_stopping
from dbgrains.state.memory import MemoryStateStore, SharesStates
from dbgrains.state.reader import StateReader
from dbgrains.state.receipts.job_journal import Journal
from dbgrains.state.receipts.key_after_call import Call, run_keyed
from dbgrains.state.receipts.keyed_call import can_store_keys, handler_of, has_stored_key
from dbgrains.state.receipts.stored_keys import is_key_sweep
from dbgrains.state.requirements import check_store
from dbgrains.state.search.finder import Finder, search_for
from dbgrains.state.search.values import PageValues
from dbgrains.state.session import SESSION, StateSession, TransactionalSession, session_of
from dbgrains.state.store_selection import declared_state_store
from dbgrains.state.tracking.call_end import check_saved, release
from dbgrains.state.write_behind import WriteBehind
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.activation.methods.call_group import CallGroup
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.cluster.cluster import CoreCluster

_FINDER: Final[Slot[Finder]] = Slot("finder")

_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,100}")

_NO_DATABASE: Final = "to persist it, pass a URL in redis= or postgres="

log = get_logger(__name__)


def attach_loader(cls: type) -> None:
    """Make the grains of a class load their state. The core cannot import this package, and reads these attributes."""
    cls.__dbgrains_states__ = DECLARED  # type: ignore[attr-defined]  # read by GrainBase
    if DECLARED not in (participants := getattr(cls, "__dbgrains_participants__", ())):
        cls.__dbgrains_participants__ = (*participants, DECLARED)  # type: ignore[attr-defined]


class DeclaredStateLoader:
    """Validates and loads declared state. The core reaches it through a grain class's `__dbgrains_states__`."""

    def __init__(self) -> None:
        self._warned_of_memory: WeakSet[CoreCluster] = WeakSet()
        """Clusters that have logged that their state is in memory."""

    def check_class(self, cls: type) -> None:
        """Check the declarations of a class that was just defined. Raises ConfigError."""
        taken: dict[str, Declaration[object]] = {}
        for declaration in declarations_of(cls):
            attribute, name = declaration._attribute, declaration.name
            if not _NAME.fullmatch(name) and not (name == UNNAMED and declaration._is_value):
                reject(cls, attribute, None, f"its name is {name!r:.120}; expected letters, digits and _ . - in ASCII")
            if (other := taken.setdefault(name, declaration)) is not declaration:
                reject(cls, attribute, None, f"it is stored under the same name as {other._what}: {name!r}")
            if attribute not in vars(cls) and not declaration._variables:
                continue  # checked with the base class
            try:
                declaration._check()
            except NameError, OpenTypeError:
                pass  # checked at the first activation, or when a subclass binds the type
            except (ValueError, TypeError) as error:
                reject(cls, attribute, None, str(error).removeprefix(f"{declaration._what}: "))
        for index in (index for declaration in taken.values() for index in declaration._field_indexes):
            if index._attribute in taken:
                reject(cls, index._attribute, None, f"it has the stored name of {taken[index._attribute]._what}")
            try:
                with suppress(NameError, OpenTypeError):
                    _ = index._index  # creating it checks the fields
            except (ValueError, TypeError) as error:
                reject(cls, index._attribute, None, str(error).removeprefix(f"{index._what}: "))

    def check_cluster(self, cls: type, cluster: CoreCluster) -> None:
        """Raise ConfigError if `cluster` has no suitable store for the state of `cls`."""
        store = declared_state_store(cluster)
        check_store(store, cls, indexes_of(cls), cluster)
        if isinstance(store, MemoryStateStore) and cluster not in self._warned_of_memory:
            _check_state_in_memory(cluster)
            self._warned_of_memory.add(cluster)
        for declaration in declarations_of(cls):
            for name in declaration._history.unknown_types():
                log.warning(
                    "cannot resolve the parameter type of an upgrade function, so it gets plain dicts and lists",
                    state=declaration._what,
                    type=name,
                    detail="import it outside of `if TYPE_CHECKING:`, or remove the annotation",
                )

    def check_call(self, grain: GrainBase, attribute: str) -> AbstractContextManager[None] | None:
        if type(grain).__module__.startswith("dbgrains."):
            return None
        session = session_of(grain)
        return nullcontext() if session is None else CallCheck(grain, session, attribute)

    def created(self, grain: GrainBase) -> None:
        """Set the attributes that `load` will fill to None.

        CPython gives an object no `__dict__`, which saves 250 bytes, if its class has seen the names of its attributes
        before. But a class stops taking new names after about 30 objects, and that many may be waiting to load.
        """
        cls: type = type(grain)
        object.__setattr__(grain, SESSION, None)
        for declaration in declarations_of(cls):
            object.__setattr__(grain, declaration._loaded_attribute, None)

    def attribute_count(self, cls: type) -> int:
        return 1 + len(declarations_of(cls))

    @final  # a subclass overrides `_load`, so that its callers also wait in an outage
    async def load(self, grain: GrainBase) -> None:
        """Read the grain's record, and set each declared attribute on the grain. Runs before `on_started`.

        The *record* has the stored values of all the grain's `State` fields, by name. The `session` performs all reads
        and writes of this activation. If a class has a single `State`, that is stored *unnamed*: under the empty name.
        """
        session = new_session(cast("ActivationView", grain.context), type(grain))
        try:
            await self._load(grain, session)
        except StorageUnavailableError as error:
            session.context.hosted.activator.store_outage.record_failed_load(session, error)
            raise

    async def _load(self, grain: GrainBase, session: StateSession) -> None:
        context = session.context
        cls: type = type(grain)
        declarations = declarations_of(cls)
        indexes = indexes_of(cls)
        stored = await session.open()
        has_single_state = indexes.has_single_state
        if UNNAMED in stored.values and not has_single_state:
            check_unnamed(cls, declarations, stored)

        for declaration in declarations:
            loaded = await declaration._bind(session, stored, has_single_state=has_single_state)
            object.__setattr__(grain, declaration._loaded_attribute, loaded)
        object.__setattr__(grain, SESSION, session)
        # The class may have gained an index since the record was written. The next write then adds the grain to that
        # index. Compute its entries now, because `prune` below may be that write.
        # That write also stores a factory's default, which may differ from the one that a build has indexed.
        if indexes.versions and (
            lacks(stored.index_versions, indexes.all_versions) or (indexes.on_fields and session.defaults)
        ):
            rejected: dict[str, str] = {}
            session.index = indexes.of(lambda state: state.__get__(grain, cls).value, rejected)
            for name, reason in rejected.items():
                context.system.summary.warning(
                    "a grain's value cannot be indexed, so searches omit it",
                    {"identity": context.identity, "reason": reason},
                    kind=context.kind,
                    index=name,
                )

        if session.defaults and any(value.storage_key in stored.values for value in session.values_with_defaults):
            await session.store_defaults()  # a stored value has gained a generated field
        await session.prune()  # deletes obsolete job records
        if (forget_after := context.hosted.kind.forget_after) is not None:
            await _schedule_deletion(session, forget_after, is_stored=stored.has_data)

    def index_versions(self, cls: type) -> str:
        """The index versions that a class maintains; empty if it has no index."""
        return indexes_of(cls).advertised

    def search_for(self, cls: type, kind: str, conditions: Sequence[Any]) -> FindGrains:
        """Build the search for grains that match all conditions. Raises TypeError if no index supports it."""
        return search_for(cls, indexes_of(cls), kind, conditions)

    def typed_search(self, cls: type, kind: str, conditions: Sequence[str]) -> FindGrains:
        """Build a search from conditions in string form, such as `status=open`."""
        return search_for(cls, indexes_of(cls), kind, indexes_of(cls).conditions(cls, conditions))

    async def find(self, cls: type, cluster: CoreCluster, search: FindGrains) -> FoundGrains:
        """The first entries of a search among the grains of a class that this member hosts."""
        return await self._finder(cluster).find(indexes_of(cls), search)

    def values_of(
        self,
        cls: type,
        search: FindGrains,
        caller: object,
        read: Callable[[ReadValues], Awaitable[ValuesRead]],
        state: object,
    ) -> PageValues:
        """The reader of `state` for the pages of a search. Raises TypeError unless that is a `State` of the class."""
        given = state._what if isinstance(state, Declaration) else f"a {type(state).__name__}"
        found: Any = next(
            (
                declaration
                for declaration in declarations_of(cls)
                if declaration._is_value and declaration._what == given
            ),
            None,
        )
        if found is None:
            raise TypeError(f"page: values is {given}; expected a State of the class, as in {cls.__qualname__}.data")
        return PageValues(indexes_of(cls), search, found, caller, read)

    def add_to_indexes(self, cls: type, cluster: CoreCluster, kind: str, *, begins: bool) -> IndexProgress:
        """Start to build the indexes of a class, unless a build is running. Returns its progress immediately.

        With `begins=False`, only report the progress.
        """
        return self._finder(cluster).add_all(indexes_of(cls), kind, begins=begins)

    def _finder(self, cluster: CoreCluster) -> Finder:
        finder = _FINDER.get(cluster)
        if finder is None:
            _FINDER.fill(cluster, finder := Finder(cluster, declared_state_store(cluster)))
        return finder

    async def note_topic(self, grain: GrainBase, topic: str, *, is_subscribed: bool) -> None:
        """Record that a grain has subscribed or unsubscribed itself. After a failure, the next activation does that."""
        session = session_of(grain)
        # An open block may have changed the record already, which `topics` does not show yet.
        if session is not None and (session.transaction is not None or (topic in session.topics) is not is_subscribed):
            with suppress(DbgrainsError):
                await session.record_subscription(topic, is_subscribed=is_subscribed)

    async def settle_reminder(self, grain: GrainBase, name: str) -> None:
        """Settle a write in doubt to a reminder, before the reminder is changed outside a transaction."""
        if (session := session_of(grain)) is not None:
            await session.settle_reminder(name)

    def keeps_reminders(self, cluster: CoreCluster, reminders: object) -> bool:
        """True if one write can change both the state of a grain and its reminders in this ReminderStore."""
        return declared_state_store(cluster).keeps(as_given(reminders))

    def has_pending_saves(self, grain: GrainBase) -> bool:
        if (session := session_of(grain)) is None:
            return False
        # A grain's first write has more to do once its values are stored: see `on_first_save`.
        return session.has_pending_saves or (session.lock is not None and WriteBehind.of(session).is_writing(session))

    async def save_pending(self, grain: GrainBase, *, is_last_chance: bool) -> None:
        if (session := session_of(grain)) is not None:
            await (save_before_stopping(session) if is_last_chance else save_before_hook(session))

    def deactivated(self, grain: GrainBase) -> None:
        """Report state that the grain changed and never saved, as in a background task."""
        if (session := session_of(grain)) is None:
            return
        if session.context.hosted.activator.write_behind is not None:
            WriteBehind.of(session).remove(session)
            if session.has_pending_saves:
                report_lost_saves(session)
        check_deactivation(session)

    def dispose(self, grain: GrainBase) -> None:
        if (session := session_of(grain)) is not None:
            session.dispose()

    def stores_keys(self, grain: object, method: GrainMethod | None) -> bool:
        session, is_transaction = session_of(grain), hasattr(handler_of(grain, method), IS_TRANSACTION)
        return is_transaction and session is not None and can_store_keys(session, method)

    async def has_stored_key(self, grain: object, method: GrainMethod | None) -> bool:
        session = session_of(grain)
        return session is not None and await has_stored_key(session, method)

    def run_keyed(self, grain: object, method: GrainMethod | None, call: Call) -> Awaitable[object]:
        return call() if (session := session_of(grain)) is None else run_keyed(session, grain, method, call)

    def has_generated_defaults(self, cls: type) -> bool:
        return any(declaration._is_generated for declaration in declarations_of(cls))

    async def store_defaults(self, grain: object) -> None:
        session: StateSession = getattr(grain, SESSION)
        await session.store_defaults()

    check_saved = staticmethod(check_saved)
    release_values = staticmethod(release)
    commits_alone = staticmethod(commits_alone)

    def can_start_group(self, grain: object) -> bool:
        return can_start_group(getattr(grain, SESSION))

    async def run_group(self, grain: GrainBase, calls: CallGroup) -> None:
        await GroupTransaction(grain).run(calls)

    session_of = staticmethod(session_of)

    def journal_of(self, grain: object) -> Journal:
        """The journal of a grain whose state is loaded."""
        session: StateSession = getattr(grain, SESSION)
        return session.journal

    async def clean_up(self, grain: object, headers: Mapping[str, str] | None) -> None:
        if (session := session_of(grain)) is None:
            return
        if is_key_sweep(headers):
            await session.sweep_keys(is_active=True)
        elif name := resubscription_in(headers):
            await resubscribe(session, name)

    async def is_stored(self, identity: ClusterIdentity, system: ActorSystem) -> bool:
        stored = await StateReader(identity, system, declared_state_store(system.cluster)).stored()
        return stored.has_data

    async def look(
        self, cls: type, grain: GrainBase | None, identity: ClusterIdentity, system: ActorSystem
    ) -> StatesSeen:
        """Read a grain's state for an operator, without changing it. `grain` is None if it is not active."""
        declarations = declarations_of(cls)
        is_loaded = session_of(grain) is not None and all(
            hasattr(grain, declaration._attribute) for declaration in declarations
        )
        reader = StateReader(
            identity,
            system,
            declared_state_store(system.cluster),
            grain if is_loaded else None,
            has_single_state=sum(declaration._is_value for declaration in declarations) == 1,
        )
        stored = None if is_loaded else await reader.stored()
        found = []
        for declaration in declarations:
            try:
                seen = await declaration._look(reader, stored)
                found.append(seen._replace(hidden_keys=hidden_dict_keys(declaration._codec.node)))
            except Exception as error:  # noqa: BLE001 - one unreadable state must not hide the others
                found.append(StateSeen(declaration._attribute, note=f"It cannot be read: {text_of(error)}"))
        return StatesSeen(is_loaded, found)


DECLARED: Final = DeclaredStateLoader()


def new_session(context: ActivationView, cls: Any) -> StateSession:
    """An unopened session that maintains the indexes of `cls`. ConfigError if the cluster has no state store."""
    session_type = TransactionalSession if cls is not None and cls.__dbgrains_transactional__ else StateSession
    session = session_type(context, declared_state_store(context.system.cluster))
    if getattr(cls, "__dbgrains_states__", None) is not None and (indexes := indexes_of(cls)).versions:
        session.index = no_index_changes(indexes.all_versions)
        session.maintained_indexes = indexes.advertised
    return session


def _check_state_in_memory(cluster: CoreCluster) -> None:
    """A cluster with a server or a fixed address expects persistent state. Warns of the first, rejects the second."""
    event = "grain state is stored only in the memory of this process"
    provider: object = cluster.provider
    if cluster.states is not None or isinstance(provider, SharesStates):
        log.info(event, cluster=cluster.name)
    elif provider is not None:
        log.warning(event, cluster=cluster.name, help="to persist it, pass redis= without lookup=, or pass postgres=")
    else:
        has_address = cluster.remote and (cluster.remote.config.port or cluster.remote.config.advertised_host)
        if has_address and not internals(cluster).is_development:
            raise ConfigError(
                f"cluster {cluster.name!r} has a fixed port or an advertised host, but no database, so a restart would "
                "lose the state of its grains. Pass redis= or postgres=. For a trial in memory, remove that address, "
                "or use `dbgrains run --dev`"
            )
        log.info(event, cluster=cluster.name, help=_NO_DATABASE)


async def _schedule_deletion(session: StateSession, forget_after: timedelta, *, is_stored: bool) -> None:
    """Set or postpone the reminder that deletes a grain's data after `forget_after` without use.

    A grain needs that reminder only once it has stored something.
    """
    context = session.context
    if is_stored:
        await keep_alive(context, forget_after, is_starting=True)
    else:
        session.on_first_save = lambda: keep_alive(context, forget_after)
