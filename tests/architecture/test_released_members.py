"""Exported classes keep the methods, attributes and keyword arguments that a release had."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import pkgutil
import subprocess
import sys

import pytest

from dbgrains import Cluster, DbIdentityLookup, Grain, GrainContext, Reminders, State, Topics
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.state.memory import MemoryStateStore
from dbgrains.state.reader import StateReader
from dbgrains.testing.cluster_fixture import MemorySite, open_storage
from dbgrains.util.old_members import OLD_MEMBERS, OldMember
from tests.released import members
from tests.released.packages import VERSIONS, environment_of, unpack

DECLARATION = "bind can_decode check history index is_value look of what"
VALUE = """changes draft encode encode_default has_factory is_shown_elsewhere is_stored keep_default needs_rollback
    note_replaced note_use replacements roll_back roll_back_to show snapshot"""
INTERNALS_OF_0_3 = {
    "Cluster": """default_states find_entries has_interceptors move_to_newer operator_service own_states stream_channel
        use_contract""",
    "Future": "is_answered refuse_cycle",
    "GrainCell": "gate_opened refusal refuse_requests stop_inline",
    "PostgresStateStore": "reading",
    "PostgresSubscriberStore": "place",
    "RedisGrainState": VALUE,
    "RedisReminderStore": "place",
    "Reminders": """activate_queue_of check_capacity health job_slots new_number new_progress open require_jobs slices
        store_call""",
    "ReplyTo": "is_answered refuse_cycle",
    "SavedList": "load saved written",
    "SavedValue": f"{VALUE} __init__",
    "State": f"{DECLARATION} payload_in stored_value",
    "StateList": DECLARATION,
    "StateMap": DECLARATION,
    "Topics": "lacks_store use",
}
"""Members that only served other parts of dbgrains, and ended with 0.4.0. Later releases get no such exceptions."""

IMPLEMENTATIONS = {"ClusterServices": "Node", "GrainContext": "GrainCell"}
"""A protocol's old members are on the object that applications get."""


class Note(Grain):
    text = State(str, default="")

    def __init__(self, instances: list) -> None:
        instances.append(self)

    async def read(self) -> str:
        return self.text.value


@pytest.fixture
async def objects():
    """A live object of each class in `OLD_MEMBERS`."""
    database, notes = MemorySite().database, []
    await open_storage(MemoryIdentityStorage(database), "notes")
    lookup, reminders, topics = DbIdentityLookup(MemoryIdentityStorage(database)), Reminders(), Topics()
    kinds = [Note.kind(lambda: Note(notes))]
    async with Cluster("notes", kinds=kinds, lookup=lookup, extensions=[reminders, topics]) as cluster:
        await cluster.grain(Note, "a").read()
        context = notes[0].context
        yield {
            "ActorCell": context,
            "Cluster": cluster,
            "DbIdentityLookup": lookup,
            "Declaration": Note.text,
            "Fence": context.fence,
            "GrainCell": context,
            "GrainCluster": context.cluster,
            "Node": cluster._node,
            "Reminders": reminders,
            "SavedValue": notes[0].text,
            "StateReader": StateReader(context.cluster_identity, cluster.system, MemoryStateStore()),
            "Topics": topics,
        }


@pytest.fixture(params=VERSIONS[VERSIONS.index("0.3.0") :])
def release(request, tmp_path):
    """A version, and the members of its exported classes."""
    environment = os.environ | environment_of(unpack(request.param, tmp_path))
    return request.param, json.loads(subprocess.check_output([sys.executable, members.__file__], env=environment))


def deprecated_members(cls, objects):
    """The names that `OLD_MEMBERS` adds to a class. Only an instance exposes the keywords of these methods."""
    owners = {IMPLEMENTATIONS.get(base.__name__, base.__name__) for base in cls.__mro__}
    for owner in owners & OLD_MEMBERS.keys():
        for name, old in OLD_MEMBERS[owner].items():
            yield name
            for keyword in (*old.keywords, *members.keywords_of(getattr(objects[owner], name))):
                yield f"{name}({keyword}=)"


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
async def test_no_released_member_is_gone(release, objects):
    version, classes = release
    gone = []
    for path, released in classes.items():
        cls = pkgutil.resolve_name(path)
        internal = INTERNALS_OF_0_3.get(cls.__name__, "").split() if version == "0.3.0" else []
        missing = set(released) - members.members_of(cls) - set(deprecated_members(cls, objects))
        gone += [f"{path}.{member}" for member in sorted(missing) if member.partition("(")[0] not in internal]

    assert {"config", "grain", "grain(timeout=)", "__init__(redis=)"} <= set(classes["dbgrains:Cluster"])
    assert not gone, f"restore these in dbgrains/util/old_members.py: {gone}"


async def test_old_members_warn_and_stay_out_of_dir(objects):
    for owner, table in OLD_MEMBERS.items():
        for name in (name for name, old in table.items() if isinstance(old, OldMember)):
            with pytest.deprecated_call(match=f"{owner}.{name}") as warned:
                getattr(objects[owner], name)

            assert [warning.filename for warning in warned] == [__file__]
            assert name not in dir(objects[owner])


async def test_context_shows_only_its_api(objects):
    context = objects["GrainCell"]

    assert dir(context) == [name for name in dir(GrainContext) if not name.startswith("_")]
    assert all(hasattr(type(context), name) for name in dir(context))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
async def test_members_that_became_functions_work(objects):
    context, ran = objects["GrainCell"], asyncio.Event()

    context.run_later(seconds=0, callback=ran.set)
    await ran.wait()

    assert context.has_dependents is False
    context.set_receive_timeout(60)
    assert context.has_dependents is True


async def test_old_method_is_callable_through_its_class(objects):
    context, ran = objects["GrainCell"], asyncio.Event()

    with pytest.deprecated_call(match="ActorCell.run_later"):
        type(context).run_later(context, 0, callback=ran.set)

    assert await ran.wait()


async def test_old_keywords_work(objects):
    confirm, context = objects["DbIdentityLookup"].confirm, objects["GrainCell"]
    claim, fence = (context.cluster_identity, context.token), context.fence

    assert inspect.iscoroutinefunction(confirm)
    assert await confirm(*claim, fence=fence)
    with pytest.deprecated_call(match="`gate` is `fence`"):
        assert await confirm(*claim, gate=fence)
    with pytest.deprecated_call(), pytest.raises(TypeError, match="pass only fence="):
        await confirm(*claim, gate=fence, fence=fence)
    with pytest.deprecated_call():
        context.change_gate(gate=None)
    assert context.fence is None


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
async def test_old_members_follow_life_cycle():
    async with Cluster("shop") as cluster:
        cluster.on_leave_command(lambda: None, within_s=7)

        assert cluster.leaves_within_s == cluster.config.shutdown_timeout_s + 7
        assert cluster.shutdown_began_at is None

    assert cluster.shutdown_began_at is not None
    assert (cluster.gave_up, cluster.misfit) == (False, "")


def test_subclass_can_reuse_old_name():
    class Mine(Reminders):
        def __init__(self):
            super().__init__()
            self.outbox = []

    assert Mine().outbox == []
