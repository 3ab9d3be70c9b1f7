"""A replay may give a step other values after an edit of the code, and otherwise blocks its run."""

import importlib
import sys
import textwrap
from contextlib import asynccontextmanager

import pytest

from dbgrains import GrainError, WorkflowBlockedError
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.migration import Site
from tests.support.parameters import thorough_after_first
from tests.support.waiting import until

TEXTS = """
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from string import Template
from types import SimpleNamespace
from pydantic import BaseModel, Field
from uuid import UUID, uuid4

CONSTANT = "constant"
BY_LANGUAGE = {"en": {"subject": "nested"}}
TEMPLATE = Template("template $name")
settings = SimpleNamespace(subject="setting", unused="unused")

class Tone(StrEnum):
    WARM = "member"

@dataclass
class Mail:
    subject: str = "default"

    def greeting(self):
        return "method"

@dataclass
class Customer:
    name: str = "Ada"
    fax: str = ""

    @property
    def title(self):
        return "property"

class Booking(BaseModel):
    id: UUID = Field(default_factory=uuid4)

@cache
def subject():
    return _inner()

def _inner():
    return "helper"

def shout(word):
    return word + "passed"
"""

TRIPS = """
import datetime, uuid
from dbgrains import Grain, workflow
import trip_texts
from trip_texts import *
lazy from trip_texts import CONSTANT as LAZY

sent, client = [], None
LOCAL = "local"
PROCESS = uuid.uuid4()

async def send(value: object) -> None:
    global client
    client = client or object()
    sent.append((value, PROCESS, "in a step")[0])

def unrelated():
    return "unrelated"

class Base(Grain):
    def _sign(self):
        return "inherited"

class Trip(Base):
    PREFIX = "attribute"

    def _sign(self):
        return super()._sign()

    async def _note(self, unused: object) -> None:
        sent[:] = [*sent, PROCESS][:-1]

    async def keep(self, value: str) -> None: ...

    @workflow
    async def book(self, customer: Customer) -> None:
        "A docstring."
        from trip_texts import CONSTANT as imported
        value = {value}
        await {step}
        await workflow.step("note", self._note, client)
        await workflow.wait("go")
        await workflow.step("confirm", send, "confirmed")
        await workflow.wait("end")
"""

STEP = 'workflow.step("reserve", send, value)'


class Deployments:
    def __init__(self, site, folder):
        self._site, self._folder = site, folder

    @asynccontextmanager
    async def running(self, value, *edit, step=STEP):
        """Import the application anew, with one replacement in its source, and yield its run."""
        sources = {"trip_texts": TEXTS, "trips": TRIPS.format(value=value, step=step)}
        assert not edit or any(edit[0] in source for source in sources.values())
        for name, source in sources.items():
            (self._folder / f"{name}.py").write_text(textwrap.dedent(source.replace(*edit) if edit else source))
            sys.modules.pop(name, None)
        importlib.invalidate_caches()
        self.module = importlib.import_module("trips")
        async with self._site.running(self.module.Trip) as cluster:
            self.book = cluster.grain(self.module.Trip, "1").book.options(key="only")
            yield self.book.run

    async def start(self):
        run = await self.book.start(self.module.Customer())
        await reaches(run, "waiting")

    async def state_after(self, value, *edit, step=STEP):
        """The state of a run that was started before an edit, and continues after it."""
        async with self.running(value, step=step):
            await self.start()
        async with self.running(value, *edit, step=step) as run:
            await run.signal("go")
            return await reaches(run, "waiting", "blocked")


async def reaches(run, *states):
    async def has_state():
        return (await run.status()).state in states

    await until(has_state)
    return (await run.status()).state


@pytest.fixture
async def deployments(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        yield Deployments(Site(redis=redis.url), tmp_path)
    for name in ("trips", "trip_texts"):
        sys.modules.pop(name, None)


@pytest.mark.gate
async def test_other_values_block_the_run_until_a_retry(deployments):
    assert await deployments.state_after("uuid.uuid4()") == "blocked"

    async with deployments.running("workflow.uuid()") as run:
        with pytest.raises(WorkflowBlockedError, match="gave step 'reserve' other values"):
            await run.result()
        assert deployments.module.sent == [], "a fix cannot bring back the id that was sent"

    async with deployments.running("uuid.uuid4()") as run:
        assert await run.retry()
        await reaches(run, "waiting")
        assert deployments.module.sent == ["confirmed"]

    async with deployments.running("uuid.uuid4()") as run:
        await run.signal("end")
        await run.result()


@pytest.mark.gate
@pytest.mark.parametrize(
    ("value", "step"),
    thorough_after_first(
        [
            ("datetime.datetime.now()", STEP),
            ("Booking()", STEP),
            ("uuid.uuid4().hex", 'workflow.step("reserve", lambda: send(value))'),
            ("uuid.uuid4().hex", 'workflow.options(attempts=2).step(f"{LOCAL}", send, value)'),
            ("uuid.uuid4().hex", "self.keep(value)"),
        ]
    ),
)
async def test_each_kind_of_argument_is_compared(deployments, value, step):
    assert await deployments.state_after(value, step=step) == "blocked"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("old", "new"),
    thorough_after_first(
        [
            ("        value = ", "        # a comment\n\n        value = "),
            ("A docstring.", "Another one."),
            ('"in a step"', '"edited"'),
            ('"unrelated"', '"edited"'),
            ('"unused"', '"edited"'),
        ]
    ),
)
async def test_irrelevant_edit_does_not_hide_other_values(deployments, old, new):
    assert await deployments.state_after("[settings.subject, uuid.uuid4()]", old, new) == "blocked"


EDITED = {
    "literal": '"literal"',
    "local": "LOCAL",
    "constant": "trip_texts.CONSTANT",
    "nested": 'BY_LANGUAGE.get("en")["subject"]',
    "setting": "settings.subject.title()",
    "helper": "subject()",
    "member": 'f"{Tone.WARM}"',
    "default": "Mail().subject",
    "method": "Mail().greeting()",
    "property": "customer.title",
    "passed": 'list(map(shout, "ab"))',
    "attribute": "self.PREFIX",
    "inherited": "self._sign()",
}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("value", "old", "new"),
    thorough_after_first(
        [
            *((value, f'"{text}"', '"edited"') for text, value in reversed(EDITED.items())),
            ("LAZY", '"constant"', '"edited"'),
            ("imported", '"constant"', '"edited"'),
            ("[CONSTANT for _ in 'ab']", '"constant"', '"edited"'),
            ('TEMPLATE.substitute(name="Ada")', "template $", "edited $"),
            ("customer", '    name: str = "Ada"\n', '    born: int = 0\n    name: str = "Eve"\n'),
        ]
    ),
)
async def test_edited_value_does_not_block(deployments, value, old, new):
    assert await deployments.state_after(value, old, new) == "waiting"
    assert deployments.module.sent == ["confirmed"]


@pytest.mark.gate
async def test_steps_after_an_edit_are_compared_too(deployments):
    edit = '"confirmed"', "uuid.uuid4()"
    assert await deployments.state_after('"subject"', *edit) == "waiting"

    async with deployments.running('"subject"', *edit) as run:
        await run.signal("end")
        with pytest.raises(WorkflowBlockedError, match="step 'confirm'"):
            await run.result()


@pytest.mark.gate
async def test_failed_run_with_other_values_needs_a_second_retry(deployments):
    step = 'workflow.options(attempts=1).step("reserve", lambda: 1 / len(sent) and value.hex)'
    async with deployments.running("uuid.uuid4()", step=step) as run:
        await deployments.book.start(deployments.module.Customer())
        with pytest.raises(GrainError, match="ZeroDivisionError"):
            await run.result()
        deployments.module.sent.append("the cause is gone")

        assert await run.retry(failed=True)
        assert await reaches(run, "waiting", "blocked") == "blocked"
        assert await run.retry()
        await reaches(run, "waiting")
