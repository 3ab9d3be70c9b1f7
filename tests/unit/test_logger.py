"""Events reach the standard library's logging, or the structlog that the application has configured."""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import structlog

from dbgrains.logger import get_logger

log = get_logger("dbgrains.part.module")


@pytest.fixture(autouse=True)
def _levels_and_structlog_as_at_the_start() -> Iterator[None]:
    before, logger_class = structlog.get_config(), logging.getLoggerClass()
    structlog.reset_defaults()
    yield
    structlog.configure(**before)
    logging.setLoggerClass(logger_class)  # `LoggerFactory()` installs its own; that of structlog 23 ignores stacklevel
    for name in ("dbgrains", "dbgrains.part"):
        logging.getLogger(name).setLevel(logging.NOTSET)


def test_an_event_is_a_record_with_its_fields_and_the_place_of_the_call(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.INFO, logger="dbgrains"):
        log.bind(cluster="shop").info("joined", stack="line 1\nline 2", share="50%", kinds=["cart"])

    (record,) = caplog.records
    assert record.getMessage() == "joined cluster='shop' share='50%' kinds=['cart']\nline 1\nline 2"
    assert (record.name, record.filename) == ("dbgrains.part.module", "test_logger.py")
    assert record.__dict__["dbgrains"] == {
        "event": "joined", "cluster": "shop", "stack": "line 1\nline 2", "share": "50%", "kinds": ["cart"],
    }  # fmt: skip


def test_an_event_without_fields_is_its_text_alone(caplog: pytest.LogCaptureFixture):
    log.error("100% lost")

    assert caplog.messages == ["100% lost"]


def test_levels_of_logging_decide_which_events_there_are(caplog: pytest.LogCaptureFixture):
    logging.getLogger("dbgrains").setLevel(logging.DEBUG)
    logging.getLogger("dbgrains.part").setLevel(logging.ERROR)

    log.warning("not wanted")
    get_logger("dbgrains.other").debug("wanted")

    assert caplog.messages == ["wanted"]


def test_structlog_gets_events_and_fields_once_the_application_has_configured_it(caplog: pytest.LogCaptureFixture):
    with structlog.testing.capture_logs() as lines:
        log.bind(member="a.1").info("joined", kinds=["cart"])

    assert lines == [{"event": "joined", "log_level": "info", "member": "a.1", "kinds": ["cart"]}]
    assert caplog.messages == []


def test_structlog_before_logging_names_the_module_and_the_place_of_the_call(caplog: pytest.LogCaptureFixture):
    structlog.configure(
        processors=[structlog.stdlib.add_logger_name, structlog.stdlib.render_to_log_kwargs],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
    )

    get_logger("dbgrains.by_structlog").warning("joined", member="a.1")

    (record,) = caplog.records
    assert (record.name, record.filename) == ("dbgrains.by_structlog", "test_logger.py")
    assert record.__dict__["member"] == "a.1"


def test_a_level_that_is_set_on_the_package_holds_for_structlog_too():
    with structlog.testing.capture_logs() as lines:
        log.info("wanted: the root's level is for logging")
        logging.getLogger("dbgrains").setLevel(logging.ERROR)
        log.warning("not wanted")
        log.error("wanted")

    assert [line["event"] for line in lines] == ["wanted: the root's level is for logging", "wanted"]


@pytest.mark.parametrize("factory", [structlog.PrintLogger, lambda: structlog.PrintLogger()])
def test_a_factory_of_loggers_that_takes_no_name_works(factory: Any, capsys: pytest.CaptureFixture[str]):
    structlog.configure(processors=[structlog.processors.KeyValueRenderer()], logger_factory=factory)

    log.info("joined")

    assert capsys.readouterr().out == "event='joined'\n"


PROGRAM = """
import asyncio
from dbgrains import Cluster, Grain, GrainError, SingleNodeIdentityLookup

class Greeter(Grain):
    async def greet(self, name: str) -> str:
        return f"Hello {name}"

    async def fail(self) -> None:
        raise ValueError("broken")

async def main():
    async with Cluster(name="hello", lookup=SingleNodeIdentityLookup(), kinds=[Greeter]) as cluster:
        print(await cluster.grain(Greeter, "door").greet("Ada"))
        try:
            await cluster.grain(Greeter, "door").fail()
        except GrainError:
            pass

asyncio.run(main())
"""


def test_standard_output_belongs_to_the_program_and_warnings_go_to_standard_error():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True)

    first, *stack = done.stderr.splitlines()
    assert done.stdout == "Hello Ada\n"
    assert first.startswith("grain method failed cluster='hello'")
    assert stack[-1] == "ValueError: broken"
    assert "grain method failed" not in "\n".join(stack), "one event and nothing else"


class Unwilling(logging.Filter):
    """Takes no text with half an emoji."""

    def filter(self, record: logging.LogRecord) -> bool:
        record.getMessage().encode()
        return True


def test_an_event_that_the_application_cannot_log_is_logged_as_ascii(caplog: pytest.LogCaptureFixture):
    caplog.handler.addFilter(unwilling := Unwilling())
    try:
        get_logger("dbgrains.unwilling").warning("failed", error="caf\u00e9 \ud83d", stack="\ud83d")
    finally:
        caplog.handler.removeFilter(unwilling)

    (record,) = caplog.records
    assert record.__dict__["dbgrains"]["error"] == r"'caf\xe9 \ud83d'"
    assert record.filename == "test_logger.py"


def test_an_event_that_structlog_refuses_ends_nothing(capsys: pytest.CaptureFixture[str]):
    def refuse(*_: object) -> object:
        raise RuntimeError("no disk")

    structlog.configure(processors=[refuse])

    log.warning("failed", error="caf\u00e9")

    assert (
        "could not be logged (RuntimeError('no disk')): failed {'error': \"'caf\\\\xe9'\"}" in capsys.readouterr().err
    )
