"""Pages of documentation, and the Python that they show.

Every block fenced as ```python is executed. The blocks of one page run in order and share their names, like one file
that is run as a program. What isn't meant to run is fenced with another word (console, toml, ...). A ```text block
right below is what the one above it prints. Only the pages of older releases use `await` at the top level.

`DBGRAINS_REDIS` and `redis://localhost:6379` in a block name the embedded server. `DBGRAINS_POSTGRES` and
`postgresql://localhost/shop` name a server of this machine's PostgreSQL.

A block fenced as ```protobuf title="NAME.proto" is compiled first, so that the examples can import its generated
modules. After ```python title="NAME.py", they can import from NAME.
"""

import ast
import asyncio
import inspect
import re
import sys
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType

import pytest

from dbgrains.codegen.command import Job, write
from tests.support.event_loop import new_event_loop

REDIS_URL = "redis://localhost:6379"
POSTGRES_URL = "postgresql://localhost/shop"
SERVERS = [("redis_url", "DBGRAINS_REDIS", REDIS_URL), ("postgres_url", "DBGRAINS_POSTGRES", POSTGRES_URL)]
"""The fixture of each server, and the environment variable and URL by which a page names it."""


@dataclass(frozen=True)
class Block:
    """One fenced block of a page."""

    language: str
    text: str
    line: int
    prints: str | None = None


def blocks(page: Path) -> Iterator[Block]:
    """The fenced blocks of `page`, in order."""
    language, opened, lines = "", 0, list[str]()
    for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), start=1):
        fence = re.match(r"\s*```(\S*)", line)
        if fence and not opened:
            language, opened, lines = fence[1], number, []
        elif fence:
            yield Block(language, "\n".join(lines) + "\n", opened)
            opened = 0
        elif opened:
            lines.append(line)
    assert not opened, f"{page.name}:{opened}: the block is never closed"


def examples(page: Path) -> list[Block]:
    """The Python blocks of `page`, each with its documented output."""
    found, lines = list[Block](), page.read_text(encoding="utf-8").splitlines()
    previous: Block | None = None
    for block in blocks(page):
        between = lines[previous.line + previous.text.count("\n") + 1 : block.line - 1] if previous else ["text"]
        if block.language == "text" and previous and previous.language == "python" and not any(map(str.strip, between)):
            found[-1] = replace(found[-1], prints=block.text)
        elif block.language == "python":
            found.append(block)
        previous = block
    return found


def empty_module(name: str) -> ModuleType:
    """A module to run the examples of a page in."""
    module = ModuleType(name)
    del module.__spec__  # on Python 3.15, formatting a traceback warns about a spec without a loader
    return module


def has_top_level_await(source: str) -> bool:
    """Whether `source` needs `python -m asyncio`, and so cannot run as a file."""
    code = compile(source, "example", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    return bool(code.co_flags & inspect.CO_COROUTINE)


def without_runs(source: str) -> str:
    """`source` without its top-level `asyncio.run(...)` lines. A guarded `main` stays, as an import skips it."""
    return re.sub(r"^asyncio\.run\(.*\)$", "", source, flags=re.MULTILINE)


def without_own_imports(source: str, page: Path) -> str:
    """`source` without its imports from the page's other blocks, which are already defined once those are joined."""
    for name in module_titles(page):
        source = re.sub(rf"^from {name} import .*$", "", source, flags=re.MULTILINE)
    return source


def definitions(page: Path) -> ModuleType:
    """A module with the page's classes and functions, whose examples have not been run."""
    module = empty_module(f"definitions_{page.stem.replace('-', '_')}")
    sys.modules[module.__name__] = module
    for block in examples(page):
        if not has_top_level_await(block.text):
            source = "\n" * block.line + without_own_imports(without_runs(block.text), page)
            exec(compile(source, str(page), "exec", dont_inherit=True), module.__dict__)
    return module


def module_titles(page: Path) -> list[str]:
    """The module names in the titles of the page's Python blocks."""
    return re.findall(r'^```python title="(\w+)\.py"', page.read_text(encoding="utf-8"), re.MULTILINE)


def compile_protos(page: Path, directory: Path) -> None:
    """Generate the modules of the page's titled .proto files in `directory`."""
    text = page.read_text(encoding="utf-8")
    for name, source in re.findall(r'^```protobuf title="(\w+\.proto)"\n(.*?)^```', text, re.MULTILINE | re.DOTALL):
        (directory / name).write_text(source, encoding="utf-8")
        write(Job([directory / name], [directory], directory))


def start_servers(source: str, request: pytest.FixtureRequest) -> dict[str, str]:
    """Start the servers that `source` names, and set their variables. Returns the real URL for each URL shown."""
    urls = {}
    for fixture, variable, shown_url in SERVERS:
        if variable in source or shown_url in source:
            urls[shown_url] = request.getfixturevalue(fixture)
            request.getfixturevalue("monkeypatch").setenv(variable, urls[shown_url])
    return urls


def run_examples(page: Path, request: pytest.FixtureRequest) -> None:
    """Run the page's Python, and compare its output with the documented output."""
    monkeypatch, capsys = request.getfixturevalue("monkeypatch"), request.getfixturevalue("capsys")
    request.getfixturevalue("no_logs")
    generated = request.getfixturevalue("tmp_path")
    compile_protos(page, generated)
    monkeypatch.syspath_prepend(generated)
    python = examples(page)
    module = empty_module(f"documentation_{page.stem.replace('-', '_')}")
    monkeypatch.setitem(sys.modules, module.__name__, module)  # annotations of classes are resolved through this module
    for name in module_titles(page):
        monkeypatch.setitem(sys.modules, name, module)
    urls = start_servers("".join(block.text for block in python), request)

    with warnings.catch_warnings(), asyncio.Runner(loop_factory=new_event_loop) as runner:
        # An example that fails leaves its clusters open. As an error, the warning of that keeps uvloop from ending.
        warnings.simplefilter("ignore", ResourceWarning)
        for block in python:
            source = "\n" * block.line + block.text  # tracebacks name the page's own lines
            source = source.replace('if __name__ == "__main__":', "if True:")
            for shown_url, url in urls.items():
                source = source.replace(shown_url, url)
            code = compile(source, str(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
            result = eval(code, module.__dict__)
            if inspect.iscoroutine(result):
                runner.run(result)
            printed = capsys.readouterr().out
            assert block.prints is None or printed == block.prints, f"{page.name}:{block.line} prints:\n{printed}"
