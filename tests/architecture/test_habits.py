"""Coding conventions that a reviewer would otherwise have to check."""

import ast
import importlib
import re
from annotationlib import get_annotations
from collections.abc import Iterator
from types import FunctionType

import pytest

from tests.architecture.source import PACKAGE, ROOT, Source, listed, sources

FORBIDDEN_CALLS = {
    "asyncio.wait_for": "costs a task or a timer per call and swallows cancellation at the edge; use asyncio.timeout",
    "yaml.load": "builds arbitrary objects; use yaml.safe_load",
    "yaml.unsafe_load": "builds arbitrary objects; use yaml.safe_load",
}
LAST_WORDS = {name.rpartition(".")[2] for name in FORBIDDEN_CALLS}
FORBIDDEN_MODULES = {
    "pickle": "runs code that a peer chose",
    "cPickle": "runs code that a peer chose",
    "dill": "runs code that a peer chose",
    "cloudpickle": "runs code that a peer chose",
    "marshal": "runs code that a peer chose",
    "shelve": "is pickle",
}
SUSPECT = re.compile(rf"\b({'|'.join([*LAST_WORDS, *FORBIDDEN_MODULES])})\b")
OWN_IMPORT = re.compile(r"^ *from ((?:benchmarks|dbgrains|tests)(?:\.\w+)+) import", re.MULTILINE)
DEFINITIONS = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
OLD_IMPORTS = {  # released packages run these modules too, so they use their paths
    ("tests/simulation/workflows/offline_run.py", f"dbgrains.workflows.{module}")
    for module in ("context", "execution", "matching", "step")
} | {
    ("tests/simulation/workflows/cancellation.py", "dbgrains.jobs.step_failure"),
    ("tests/multiprocess/jobs/stored_jobs.py", "dbgrains.reminders.queue_calls"),
}


@pytest.mark.gate
def test_imported_modules_exist():
    """Most programs behind `make` are imported by no test."""
    missing = [
        f"{source.name}: {name}"
        for source in sources(ROOT / "benchmarks", ROOT / "tests")
        for name in OWN_IMPORT.findall(source.path.read_text(encoding="utf-8"))
        if (source.name, name) not in OLD_IMPORTS
        if ".generated." not in name and not _exists(name) and _imports(source, name)
    ]

    assert not missing, listed("import these from where they are now:", missing)


@pytest.mark.gate
def test_nothing_forbidden_is_used():
    used = [
        f"{source.name}:{line} {name}: {why}"
        for source in sources(PACKAGE, ROOT / "benchmarks", ROOT / "tests", ROOT / "protos")
        if SUSPECT.search(source.path.read_text(encoding="utf-8"))  # much faster than to parse each file
        for line, name, why in _forbidden(source.tree)
        # Tests and probes wait as users do.
        if name != "asyncio.wait_for" or not source.name.startswith(("tests/", "dbgrains/workflows/replay/probe.py"))
    ]

    assert not used, listed("use something else:", used)


def test_system_cluster_access_is_typed():
    untyped = [one.name for one in sources(PACKAGE) if "system.cluster." in one.path.read_text(encoding="utf-8")]

    assert not untyped, listed("use `HostCluster`, `core_cluster` or `Slot.for_system`:", untyped)


@pytest.mark.gate
def test_annotations_can_be_evaluated():
    """`help` and `create_autospec` evaluate them. In a class, a method such as `random` hides the module."""
    broken = []
    for source in sources(PACKAGE):
        if source.path.stem in ("__init__", "__main__"):
            continue
        module = importlib.import_module(source.name.removesuffix(".py").replace("/", "."))
        defined = [getattr(module, node.name) for node in source.tree.body if isinstance(node, DEFINITIONS)]
        members = [member for owner in defined if isinstance(owner, type) for member in vars(owner).values()]
        for thing in (*defined, *members):
            try:
                if isinstance(annotated := getattr(thing, "fget", thing), type | FunctionType):
                    get_annotations(annotated)
            except (NameError, AttributeError, TypeError, ImportError) as error:
                broken.append(f"{source.name} {thing!r:.80}: {error}")

    assert not broken, listed("import the name under another one, or quote the annotation:", broken)


def test_imports_for_annotations_are_lazy():
    old_style = [
        f"{source.name}:{node.lineno}"
        for source in sources(PACKAGE)
        for node in source.tree.body
        if (isinstance(node, ast.ImportFrom) and node.module == "__future__") or _only_imports_for_checkers(node)
    ]

    assert not old_style, listed("use `lazy from`, and no future import:", old_style)


@pytest.mark.gate
def test_every_task_has_owner():
    """An unreferenced task may be garbage-collected while it runs, and its exception is lost."""
    lost = [
        f"{source.name}:{node.lineno} {ast.unparse(node)}"
        for source in sources(PACKAGE)
        for node in source.nodes
        if isinstance(node, ast.Expr)
        and isinstance(node.value, ast.Call)
        and ast.unparse(node.value.func).endswith(
            ("asyncio.create_task", "ensure_future", "loop.create_task", "new_task")
        )
    ]

    assert not lost, listed("keep the task in an object until it has ended:", lost)


@pytest.mark.gate
def test_tasks_ignore_task_factory():
    """An eager factory runs a task, perhaps to its end, before its owner has stored it."""
    made = [
        f"{source.name}:{node.lineno} {ast.unparse(node)[:80]}"
        for source in sources(PACKAGE)
        if not re.search("/(cli|demo|testing)/|/concurrency/tasks.py", source.name)
        if source.name != "dbgrains/workflows/replay/probe.py"  # a WorkflowLoop has no task factory
        for node in source.nodes
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(".create_task")
    ]

    assert not made, listed("use concurrency.tasks.new_task:", made)


@pytest.mark.gate
def test_loggers_render_no_exceptions():
    """A renderer that shows local variables keeps the loop for seconds."""
    handed = [
        f"{source.name}:{node.lineno} {ast.unparse(node)[:80]}"
        for source in sources(PACKAGE)
        for node in source.nodes
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and (
            any(keyword.arg in ("exc_info", "stack_info") for keyword in node.keywords)
            or (node.func.attr == "exception" and ast.unparse(node.func.value).endswith("log"))
        )
    ]

    assert not handed, listed("use actor.failure_text.failure_fields:", handed)


@pytest.mark.gate
def test_members_avoid_default_executor():
    """Applications keep its threads busy."""
    waits = [
        f"{source.name}:{node.lineno} {ast.unparse(node)[:80]}"
        for source in sources(PACKAGE)
        if "/testing/" not in source.name
        for node in source.nodes
        if isinstance(node, ast.Call)
        and (name := ast.unparse(node.func)) not in ("socket.getaddrinfo", "socket.create_connection")
        and (
            name.endswith((".to_thread", ".run_in_executor", ".getaddrinfo"))
            or (
                name.endswith((".create_connection", "asyncio.open_connection"))
                and not any(keyword.arg == "sock" for keyword in node.keywords)
            )
        )
    ]

    assert not waits, listed("connect by remote.dialing, which looks names up in threads of its own:", waits)


def _exists(module: str) -> bool:
    path = ROOT / module.replace(".", "/")
    return path.is_dir() or path.with_suffix(".py").exists()


def _imports(source: Source, module: str) -> bool:
    """False if the import is inside a string, such as a program that a test writes."""
    return any(isinstance(node, ast.ImportFrom) and node.module == module for node in source.nodes)


def _forbidden(tree: ast.Module) -> Iterator[tuple[int, str, str]]:
    for node in ast.walk(tree):
        if (
            isinstance(node, ast.Attribute)
            and node.attr in LAST_WORDS
            and (why := FORBIDDEN_CALLS.get(ast.unparse(node)))
        ):
            yield node.lineno, ast.unparse(node), why
        elif isinstance(node, ast.Import):
            for alias in node.names:
                if why := FORBIDDEN_MODULES.get(alias.name.partition(".")[0]):
                    yield node.lineno, f"import {alias.name}", why
        elif isinstance(node, ast.ImportFrom) and node.module:
            names = [f"{node.module}.{alias.name}" for alias in node.names]
            why = FORBIDDEN_MODULES.get(node.module.partition(".")[0]) or next(
                (FORBIDDEN_CALLS[name] for name in names if name in FORBIDDEN_CALLS), None
            )
            if why:
                yield node.lineno, f"from {node.module} import ...", why


def _only_imports_for_checkers(node: ast.stmt) -> bool:
    is_for_checkers = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING" and not node.orelse
    return is_for_checkers and any(isinstance(child, ast.Import | ast.ImportFrom) for child in node.body)
