"""Protobuf messages in a state value, a map and a list."""

from dataclasses import dataclass

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto as File
from google.protobuf.descriptor_pb2 import FileOptions
from google.protobuf.duration_pb2 import Duration
from google.protobuf.wrappers_pb2 import Int64Value
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, GrainError, State, StateList, StateMap
from dbgrains.errors import StorageCorruptError
from dbgrains.state.commit import tracked_objects
from dbgrains.state.encoding.codec import StateCodec


class Registry(Grain, transactional=True):
    latest = State(File, default=File())
    options = State(FileOptions)
    files = StateMap(int, File)
    history = StateList(File, maxlen=10)

    async def rename(self, name: str, fails: bool = False) -> None:
        self.latest.value.options.go_package = name
        if (file := await self.files.get(0)) is None:
            await self.files.put(0, file := File())
        file.dependency.append(name)
        await self.history.append(File(name=name))
        if fails:
            raise GrainError("no")

    async def read(self) -> tuple[str, list[str], list[str]]:
        file = await self.files.get(0)
        return self.latest.value.options.go_package, list(file.dependency), [one.name for one in self.history]

    async def pin(self) -> None:
        self.options.value = self.latest.value.options

    async def pinned(self) -> str:
        return self.options.value.go_package

    async def fill(self) -> None:
        for key in range(1, 10):
            await self.files.put(key, File())

    async def mutate_after_scan(self) -> None:
        names = (await self.files.get(0)).dependency
        for key in range(1, 10):
            await self.files.get(key)
        names.append("late")

    async def omit_value(self) -> None:
        self.latest.package = "lost"

    async def leave(self) -> None:
        self.context.deactivate()


@dataclass
class Timings:
    laps: list[Duration]
    best: Duration | None


@pytest.fixture
async def registry():
    async with Cluster("build", kinds=[Registry]) as cluster:
        yield cluster.grain(Registry, "a")


async def test_mutations_commit_or_roll_back(registry):
    with capture_logs() as logs:
        await registry.rename("a")
        await registry.rename("b")
        with pytest.raises(GrainError, match="no"):
            await registry.rename("c", fails=True)
        in_memory = await registry.read()
        await registry.leave()

        assert in_memory == await registry.read() == ("b", ["a", "b"], ["a", "b"])
    assert [log for log in logs if log["log_level"] == "warning"] == []


async def test_two_fields_share_no_submessage(registry):
    await registry.rename("a")
    await registry.pin()

    await registry.rename("b")

    assert await registry.pinned() == "a"


async def test_field_that_is_held_through_a_scan_is_stored(registry, monkeypatch):
    monkeypatch.setattr(tracked_objects, "EVICTION_BYTES", 1)
    await registry.rename("a")
    await registry.fill()

    await registry.mutate_after_scan()

    assert (await registry.read())[1] == ["a", "late"]


async def test_assignment_without_value_is_rejected(registry):
    with pytest.raises(GrainError, match=r"did you forget \.value"):
        await registry.omit_value()


def test_messages_inside_other_types():
    codec, value = StateCodec("timings", Timings), Timings([Duration(seconds=3), Duration()], None)

    assert codec.decode(codec.encode(value)) == value


def test_older_class_preserves_unknown_fields():
    new, old = StateCodec("new", Duration), StateCodec("old", Int64Value)
    loaded = old.decode(new.encode(Duration(seconds=1, nanos=5)))

    loaded.value = 2

    assert new.decode(old.encode(loaded)) == Duration(seconds=2, nanos=5)


@pytest.mark.parametrize("value", [Int64Value(value=1), b"", {"seconds": 1}])
def test_other_type_is_rejected(value):
    with pytest.raises(TypeError, match="must be Duration"):
        StateCodec("lap", Duration).encode(value)


def test_damaged_bytes_are_reported():
    with pytest.raises(StorageCorruptError, match="not a valid Duration"):
        StateCodec("lap", Duration).decode(b"\xc4\x01\xff")
