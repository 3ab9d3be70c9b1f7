"""Methods that defer their response (`<method>_reenter`) while other methods of the grain run."""

import asyncio
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from google.protobuf.wrappers_pb2 import Int32Value

from dbgrains import Cluster, GrainError, SingleNodeIdentityLookup
from dbgrains.codegen.command import Job, write
from dbgrains.telemetry.call_metrics import CallMetrics
from tests.support.waiting import until

PROTO = """
syntax = "proto3";
import "dbgrains/grain_options.proto";
import "google/protobuf/empty.proto";
import "google/protobuf/wrappers.proto";

service Desk {
  rpc Read (google.protobuf.Empty) returns (google.protobuf.Int32Value) {
    option (dbgrains.method).readonly = true;
  }
  rpc Hold (google.protobuf.Empty) returns (google.protobuf.Int32Value);
  rpc Sign (google.protobuf.Empty) returns (google.protobuf.Int32Value);
  rpc Ask (google.protobuf.Empty) returns (google.protobuf.Int32Value) {
    option (dbgrains.method).reentrant = true;
  }
  rpc File (google.protobuf.Empty) returns (google.protobuf.Empty) {
    option (dbgrains.method).oneway = true;
    option (dbgrains.method).reentrant = true;
  }
}
"""


@pytest.fixture(scope="module")
def desks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ModuleType]:
    """The module that is generated from `PROTO`."""
    folder = tmp_path_factory.mktemp("desks")
    Path(folder, "desk.proto").write_text(PROTO, encoding="utf-8")
    write(Job([folder / "desk.proto"], [folder], folder))
    sys.path.insert(0, str(folder))
    try:
        yield importlib.import_module("desk_grain")
    finally:
        sys.path.remove(str(folder))


@pytest.fixture
def desk_type(desks: ModuleType) -> type[Any]:
    class Desk(desks.DeskBase):  # type: ignore[misc,name-defined]
        def __init__(self, context: Any) -> None:
            super().__init__(context)
            self.is_busy, self.may_go_on = asyncio.Event(), asyncio.Event()

        async def _wait(self) -> Int32Value:
            self.is_busy.set()
            await self.may_go_on.wait()
            return Int32Value(value=1)

        async def read(self) -> Int32Value:
            return await self._wait()

        async def hold(self) -> Int32Value:
            return await self._wait()

        def sign_reenter(self, respond: Any, on_error: Any) -> None:
            respond(Int32Value(value=2))

        def ask_reenter(self, respond: Any, on_error: Any) -> None:
            raise LookupError("nothing to say")

        async def file(self): ...

    return Desk


@pytest.mark.slow
async def test_deferred_method_waits_for_readers(desks: ModuleType, desk_type: type[Any]):
    made: list[Any] = []
    kind = desks.DeskActor.kind(lambda context, _: made.append(desk_type(context)) or made[-1])
    async with Cluster(name="desks", lookup=SingleNodeIdentityLookup(), kinds=[kind]) as cluster:
        desk = desks.get_desk(cluster, "d")
        reading = asyncio.create_task(desk.read())
        while not made:
            await asyncio.sleep(0)
        await made[0].is_busy.wait()

        signing = asyncio.create_task(desk.sign())
        await asyncio.sleep(0)
        made[0].may_go_on.set()

        assert (await signing).value == 2
        assert (await reading).value == 1


async def test_error_reaches_caller_during_other_turn(desks: ModuleType, desk_type: type[Any]):
    made: list[Any] = []
    kind = desks.DeskActor.kind(lambda context, _: made.append(desk_type(context)) or made[-1])
    async with Cluster(name="desks", lookup=SingleNodeIdentityLookup(), kinds=[kind]) as cluster:
        desk = desks.get_desk(cluster, "d")
        holding = asyncio.create_task(desk.hold())
        while not made:
            await asyncio.sleep(0)
        await made[0].is_busy.wait()

        with pytest.raises(GrainError, match="nothing to say"):
            await desk.ask(timeout=2.0)

        made[0].may_go_on.set()
        assert (await holding).value == 1


async def test_extensions_see_deferred_methods(desks: ModuleType, desk_type: type[Any]):
    measured = CallMetrics()
    async with Cluster("desks", kinds=[desks.DeskActor.kind(desk_type)], extensions=[measured]) as cluster:
        assert (await desks.get_desk(cluster, "d").sign()).value == 2
        with pytest.raises(GrainError, match="nothing to say"):
            await desks.get_desk(cluster, "d").ask()

    counted = {(labels["method"].lower(), labels["outcome"]): sum(calls.counts) for labels, calls in measured.read()}
    assert counted == {("sign", "ok"): 1, ("ask", "error"): 1}


async def test_error_after_response_is_logged(desks: ModuleType, desk_type: type[Any], caplog):
    class Desk(desk_type):
        def sign_reenter(self, respond, on_error):
            respond(Int32Value(value=2))
            raise GrainError("after the answer")

    async with Cluster("test", kinds=[desks.DeskActor.kind(lambda context, _: Desk(context))]) as cluster:
        assert (await desks.get_desk(cluster, "one").sign()).value == 2

    assert "after the answer" in caplog.text


async def test_outbox_calls_own_deferred_method(desks: ModuleType, desk_type: type[Any]):
    signed = []

    class Desk(desk_type):
        def sign_reenter(self, respond, on_error):
            signed.append(True)
            respond(Int32Value(value=2))

        async def hold(self):
            with pytest.raises(TypeError, match="takes 0 arguments; got 1"):
                await self.context.outbox.call(self.sign, "surplus")
            await self.context.outbox.call(self.sign)
            return Int32Value()

    async with Cluster("test", kinds=[desks.DeskActor.kind(lambda context, _: Desk(context))]) as cluster:
        await desks.get_desk(cluster, "one").hold()
        await until(lambda: signed)


@pytest.mark.parametrize("is_busy", [False, True])
async def test_shutdown_awaits_deferred_one_way_method(desks, desk_type, is_busy):
    steps = []

    class Desk(desk_type):
        async def hold(self):
            steps.append("held")
            await until(lambda: "begun" in steps or not is_busy)
            return Int32Value()

        def file_reenter(self, respond, on_error):
            steps.append("begun")
            self.context.reenter_after(self.during_the_leave(), lambda _: respond(steps.append("filed")))

        async def during_the_leave(self):
            await cluster.closing
            await asyncio.sleep(0.1)  # work for which the member has to wait

    async with Cluster("test", kinds=[desks.DeskActor.kind(lambda context, _: Desk(context))]) as cluster:
        holding = asyncio.create_task(desks.get_desk(cluster, "one").hold())
        await until(lambda: steps if is_busy else holding.done())
        await desks.get_desk(cluster, "one").file()
        await holding
        await until(lambda: "begun" in steps)

    assert steps == ["held", "begun", "filed"]


async def test_unfinished_one_way_method_warns(desks, desk_type, caplog):
    class Desk(desk_type):
        def file_reenter(self, respond, on_error):
            self.context.deactivate()

    async with Cluster("test", kinds=[desks.DeskActor.kind(lambda context, _: Desk(context))]) as cluster:
        await desks.get_desk(cluster, "one").file()

        await until(lambda: "one-way call cancelled while it ran" in caplog.text)


@pytest.mark.gate
async def test_timer_calls_do_not_prevent_idling(desks, desk_type):
    steps = []

    class Desk(desk_type):
        async def on_started(self):
            self.context.timers.send_repeatedly(0.02, self.context.self, "tick")

        async def on_receive(self, message):
            await desks.get_desk(self.context, "one").file()

        def file_reenter(self, respond, on_error):
            self.context.reenter_after(asyncio.sleep(0), lambda _: respond(steps.append("filed")))

        async def on_stopped(self):
            steps.append("stopped")

    kind = desks.DeskActor.kind(lambda context, _: Desk(context), idle_timeout_s=0.5)
    async with Cluster("test", kinds=[kind]) as cluster:
        await desks.get_desk(cluster, "one").file()

        await until(lambda: "stopped" in steps)

    assert steps.count("filed") > 1
