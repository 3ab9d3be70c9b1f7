"""Detects a `finally` block for unscoped decisions. Its results must never change, because journals depend on them.

The detection sees only lines that await, so it misses the tasks of a `TaskGroup`.

Each entry replays under the rules that wrote it, and a journal may alternate between scoped and unscoped decisions.
"""

import dis
from collections import defaultdict
from functools import lru_cache
from types import CodeType

from dbgrains.workflows.replay import cpython


def is_in_finally() -> bool:
    return any(
        frame.f_code.co_name == "__aexit__" or frame.f_lineno in _awaits_in_finally(frame.f_code)
        for frame in cpython.task_frames()
    )


@lru_cache(maxsize=4096)
def _awaits_in_finally(code: CodeType) -> frozenset[int]:
    """The lines of the `await` expressions in `finally` blocks.

    The compiler emits each `finally` block at least twice, and the copy for exceptions has another exception handler.
    It also copies the condition of a `while` loop, but those copies have the same handler.
    """
    table = cpython.exception_handlers(code)
    handlers = defaultdict[dis.Positions, set[int | None]](set)
    for instruction in dis.Bytecode(code):
        if (
            instruction.opname == "GET_AWAITABLE" and not instruction.arg and instruction.positions
        ):  # `async with` has an argument
            handlers[instruction.positions].add(table.get(instruction.offset))
    copied = (where for where, targets in handlers.items() if len(targets) > 1)
    return frozenset(line for where in copied for line in range(where.lineno or 0, (where.end_lineno or 0) + 1))
