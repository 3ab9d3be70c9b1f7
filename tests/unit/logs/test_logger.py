"""Events reach the standard library's logging, or the structlog that the application has configured."""

import logging
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import structlog

from dbgrains.logs.logger import get_logger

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


def test_record_has_fields_and_call_site(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.INFO, logger="dbgrains"):
        log.bind(cluster="shop").info("joined", stack="line 1\nline 2", share="50%", kinds=["cart"])

    (record,) = caplog.records
    assert record.getMessage() == "joined cluster='shop' share='50%' kinds=['cart']\nline 1\nline 2"
    assert (record.name, record.filename) == ("dbgrains.part.module", "test_logger.py")
    assert record.__dict__["dbgrains"] == {
        "event": "joined", "cluster": "shop", "stack": "line 1\nline 2", "share": "50%", "kinds": ["cart"],
    }  # fmt: skip


def test_event_without_fields_is_plain(caplog: pytest.LogCaptureFixture):
    log.error("100% lost")

    assert caplog.messages == ["100% lost"]


def test_logging_level_filters_events(caplog: pytest.LogCaptureFixture):
    logging.getLogger("dbgrains").setLevel(logging.DEBUG)
    logging.getLogger("dbgrains.part").setLevel(logging.ERROR)

    log.warning("not wanted")
    get_logger("dbgrains.other").debug("wanted")

    assert caplog.messages == ["wanted"]


def test_configured_structlog_gets_events(caplog: pytest.LogCaptureFixture):
    with structlog.testing.capture_logs() as lines:
        log.bind(member="a.1").info("joined", kinds=["cart"])

    assert lines == [{"event": "joined", "log_level": "info", "member": "a.1", "kinds": ["cart"]}]
    assert caplog.messages == []


def test_structlog_record_has_call_site(caplog: pytest.LogCaptureFixture):
    structlog.configure(
        processors=[structlog.stdlib.add_logger_name, structlog.stdlib.render_to_log_kwargs],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
    )

    get_logger("dbgrains.by_structlog").warning("joined", member="a.1")

    (record,) = caplog.records
    assert (record.name, record.filename) == ("dbgrains.by_structlog", "test_logger.py")
    assert record.__dict__["member"] == "a.1"


@pytest.mark.parametrize("text", ["plain", "half an emoji, which is retried: \ud83d"], ids=["logged", "retried"])
def test_structlog_processor_finds_call_site(text: str):
    def encode(_logger: object, _level: str, event: dict[str, Any]) -> dict[str, Any]:
        event["text"].encode()
        return event

    call_site = structlog.processors.CallsiteParameterAdder([structlog.processors.CallsiteParameter.FUNC_NAME])
    capture = structlog.testing.LogCapture()
    structlog.configure(processors=[call_site, encode, capture])

    log.warning("joined", text=text)

    assert [line["func_name"] for line in capture.entries] == ["test_structlog_processor_finds_call_site"]


def test_package_level_applies_to_structlog():
    with structlog.testing.capture_logs() as lines:
        log.info("wanted: the root's level is for logging")
        logging.getLogger("dbgrains").setLevel(logging.ERROR)
        log.warning("not wanted")
        log.error("wanted")

    assert [line["event"] for line in lines] == ["wanted: the root's level is for logging", "wanted"]


@pytest.mark.parametrize("factory", [structlog.PrintLogger, lambda: structlog.PrintLogger()])
def test_factory_without_name_argument(factory: Any, capsys: pytest.CaptureFixture[str]):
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


@pytest.mark.slow
def test_warnings_go_to_stderr_only():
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


def test_unloggable_event_falls_back_to_ascii(caplog: pytest.LogCaptureFixture):
    caplog.handler.addFilter(unwilling := Unwilling())
    try:
        get_logger("dbgrains.unwilling").warning("failed", error="caf\u00e9 \ud83d", stack="\ud83d")
    finally:
        caplog.handler.removeFilter(unwilling)

    (record,) = caplog.records
    assert record.__dict__["dbgrains"]["error"] == r"'caf\xe9 \ud83d'"
    assert record.filename == "test_logger.py"


def test_structlog_error_is_contained(capsys: pytest.CaptureFixture[str]):
    def refuse(*_: object) -> object:
        raise RuntimeError("no disk")

    structlog.configure(processors=[refuse])

    log.warning("failed", error="caf\u00e9")

    assert (
        "could not be logged (RuntimeError('no disk')): failed {'error': \"'caf\\\\xe9'\"}" in capsys.readouterr().err
    )
