"""Keeps the mistakes that `dbgrains.checks` reports out of the code that users copy."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import BufferingHandler


@contextmanager
def no_check_warnings() -> Iterator[None]:
    """Fail if a member in this process logs such a warning during the block."""
    logger, handler = logging.getLogger("dbgrains.checks"), BufferingHandler(capacity=sys.maxsize)
    level = logger.level
    logger.setLevel(logging.WARNING)  # even if the test has silenced `dbgrains`
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
    assert not handler.buffer, "\n".join(record.getMessage() for record in handler.buffer)
