"""Executes a generated workflow without a cluster: its inputs are random, and its journal is a list.

This module also runs on released packages, to write their journals.
"""

import asyncio
from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace

import msgspec
from msgspec import msgpack
from msgspec.structs import replace

from dbgrains import workflow
from dbgrains.workflows.children import await_child
from dbgrains.workflows.records import AttemptEnded, Cancel, ChildEnded, Entry, Signal, Start, Timer

try:
    from dbgrains.workflows.replay.execution import Execution
    from dbgrains.workflows.replay.matching import Signature
    from dbgrains.workflows.steps.context import CONTEXT
    from dbgrains.workflows.steps.step import run_step
except ImportError:  # early releases run this module too, to write their journals
    from dbgrains.workflows.context import CONTEXT
    from dbgrains.workflows.execution import Execution
    from dbgrains.workflows.matching import Signature
    from dbgrains.workflows.step import run_step

GLOBALS = {
    "asyncio": asyncio,
    "suppress": suppress,
    "workflow": workflow,
    "duration": lambda seconds: seconds and timedelta(seconds=seconds),
    "Plain": msgspec.defstruct("Plain", [("entry", int)]),
    "Defaulted": msgspec.defstruct("Defaulted", [("entry", int), ("memo", str, "")]),
    "Strict": msgspec.defstruct("Strict", [("entry", int), ("sender", str)]),
}


@dataclass
class Result:
    journal: list[bytes]
    outcomes: dict[int, list[str]]
    """By the id of a statement: how and when each of its executions ended."""
    problem: str
    has_ended: bool


def execute(source, draw, journal=(), *, inputs=0) -> Result:
    """Replay `journal`, or start a run if it is empty. Then add up to `inputs` random inputs."""
    return OfflineRun(source, draw).execute(journal, inputs)


@contextmanager
def _running_loop():
    with closing(asyncio.new_event_loop()) as loop:
        asyncio._set_running_loop(loop)  # an execution needs a running loop, but no running task
        try:
            yield
        finally:
            asyncio._set_running_loop(None)


class OfflineRun:
    """Each result and signal carries the number of its entry, so that a replay cannot swap two unnoticed."""

    def __init__(self, source, draw):
        self._source, self._draw = source, draw
        self._execution = Execution("seed", self._body)
        self._now_us = 10**15
        self._entries = []
        self._attempts = []
        self._children = {}
        """By the token of each awaited child: the states in which it may end."""
        self._outcomes = defaultdict(list)

    def execute(self, journal=(), inputs=0):
        with _running_loop(), closing(self._execution) as execution:
            for entry in [msgpack.decode(one, type=Entry) for one in journal] or [Entry(self._now_us, Start())]:
                self._deliver(entry)
            for _ in range(inputs):
                if not (execution.ending or execution.problem):
                    self._deliver(self._next_entry())
            journal = [msgpack.encode(entry) for entry in self._entries]
            return Result(journal, dict(self._outcomes), execution.problem, execution.ending is not None)

    async def _body(self, _arguments):
        CONTEXT.set(SimpleNamespace(_run=SimpleNamespace(id="run")))
        names = dict(GLOBALS)
        exec(self._source, names)
        await names["part_0"](self)
        return b""

    def _deliver(self, entry):
        self._now_us = entry.at_us
        if isinstance(entry.input, ChildEnded):
            self._children.pop(entry.input.token, None)
        decision = None if self._execution.problem else self._execution.deliver(entry, entry.at_us)
        self._entries.append(replace(entry, decision=entry.decision or decision))

    def _next_entry(self):
        draw, timer_us = self._draw, self._execution.loop.next_timer_us
        self._attempts += self._execution.take_attempts()
        at_us = self._now_us + draw.randrange(1, 1_500_000 if self._attempts else 6_000_000)
        is_outage = draw.random() < 0.1  # another input overtakes a due timer
        if timer_us is not None and timer_us <= at_us and not is_outage:
            return Entry(max(timer_us, self._now_us) + draw.randrange(1000), Timer())
        return Entry(at_us, self._next_input())

    def _next_input(self):
        draw, number = self._draw, len(self._entries)
        if draw.random() < 0.03 and all(entry.input != Cancel() for entry in self._entries):
            return Cancel()
        if self._attempts and draw.random() < 0.85:
            attempt = self._attempts.pop(draw.randrange(len(self._attempts)))
            if draw.random() < 0.2:
                return AttemptEnded(attempt.id, "retry", backoff_s=1 + draw.random())
            return attempt.done(b"%d" % number)
        if self._children and draw.random() < 0.5:
            token, states = draw.choice(list(self._children.items()))
            return ChildEnded("child", token, draw.choice(states), payload=b"%d" % number)
        value = {"entry": number} | ({"sender": "ada"} if draw.random() < 0.3 else {})
        return Signal(draw.choice("aabbccd"), payload=msgpack.encode([value]))

    def _run_step(self, name, kind, decode):
        return run_step(self._execution, SimpleNamespace(signature=Signature(name, kind, b"digest")), decode)

    # --- called by the program ------------------------------------------------------------------------------

    def jitter(self):
        return self._draw.uniform(0.5, 1.5)

    def step(self, name):
        return self._run_step(name, "function", lambda ended: int(ended.payload))

    async def child(self, name):
        async def cancel():
            await self.step(f"cancel {name}")
            states.append("cancelled")

        cancelling_before = asyncio.current_task().cancelling()
        token = await self._run_step(name, "child", lambda ended: self._execution.call_id(ended.id))
        states = self._children[token] = ["done"]
        return int((await await_child(self._execution, token, cancel, cancelling_before)).payload)

    @contextmanager
    def observe(self, statement):
        """Record the exception of the block, or the values that it adds to the yielded list."""
        outcome = []
        try:
            yield outcome
        except BaseException as error:
            outcome = [type(error).__name__]
            raise
        finally:
            if not self._execution.is_closed:
                values = [value.entry if isinstance(value, msgspec.Struct) else value for value in outcome]
                self._outcomes[statement].append(f"{values} at entry {len(self._entries)}")

    def watch(self, statement, task):
        def record(_task):
            with suppress(BaseException), self.observe(statement) as outcome:
                outcome.append(task.result())

        task.set_name(str(statement))
        task.add_done_callback(record)
        return task
