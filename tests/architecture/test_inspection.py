"""Only the modules listed here may read frames, bytecode, closures or the heap."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "dbgrains"

READS = {
    "util/stacks": (
        "The scope of a `class` statement, a framework's handlers, and the stacks of stalled threads and turns"
    ),
    "errors/tracebacks": "Where and how an exception was raised",
    "util/introspection": (
        "The annotations, source, code and closures of the application's functions, "
        "the references from cursors to their connection, and the items of containers and records"
    ),
    "util/can_wait": "Whether a handler can suspend, cached by its code",
    "actor/props": "Whether a handler can suspend, cached by its code",
    "logs/logger": "The code of its logging function, to make a copy that structlog skips",
    "actor/scheduler/inline": "Whether a turn has suspended",
    "actor/scheduler/turn_context": "Whether a turn has suspended",
    "actor/scheduler/workers": "Whether a turn has suspended",
    "actor/scheduler/series": "Whether a turn has suspended",
    "core/cluster/debuggers": "Whether a debugger has stopped a thread",
    "core/cluster/lifecycle": "Whether a failed start has passed through the application's code",
    "core/cluster/garbage_collection/freezer": "Whether the application has called `gc.freeze`",
    "state/tracking/object_graph": "The objects that a state value consists of",
    "workflows/replay/cpython": (
        "The frames of asyncio, the application's function that sets a timer, and loops over sets"
    ),
    "workflows/replay/code_names": "The instructions of a workflow and its helpers, and the names that they use",
    "workflows/replay/cleanup": "The cleanup blocks around a step",
    "workflows/replay/legacy_cleanup": "The cleanup blocks around a step",
    "workflows/replay/unwinding": "The suspended coroutines of a run that leaves memory",
    "workflows/replay/write_watch": "The line of a synchronous write",
}
"""What each module inspects."""

MODULES_MAX = 20

INSPECTION = re.compile(
    r"""\b(
        _getframe | _current_frames | currentframe | inspect\.stack | walk_stack | walk_tb | extract_stack | setprofile
        | f_(back|code|lasti|locals|globals) | tb_(frame|lasti) | (cr|gi|ag)_(frame|code|await|yieldfrom)
        | __code__ | __closure__ | co_(code|exceptiontable|positions) | getclosurevars | getsource | (import|from)\ dis
        | get_referents | get_referrers | pythonapi
    )\b(?!`)""",  # prose has its names in backticks
    re.VERBOSE,
)


@pytest.mark.gate
def test_inspecting_modules_are_listed():
    inspecting = {
        path.relative_to(PACKAGE).with_suffix("").as_posix()
        for path in PACKAGE.rglob("*.py")
        if INSPECTION.search(path.read_text(encoding="utf-8"))
    }

    assert inspecting == set(READS)
    assert len(inspecting) <= MODULES_MAX
