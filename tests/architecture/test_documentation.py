"""The documentation's examples run, its links resolve, and its reference pages match the code."""

import ast
import re
import shlex
from pathlib import Path
from types import ModuleType

import pytest

from dbgrains import config, errors
from dbgrains.cli.catalog import COMMANDS
from tests.architecture import (
    api_page,
    cli_page,
    contents_page,
    errors_page,
    markdown,
    metrics_page,
    page_types,
    settings_page,
)
from tests.architecture.pages import examples, has_top_level_await, run_examples
from tests.architecture.source import PACKAGE, ROOT, listed, sources
from tests.support.check_warnings import no_check_warnings

README = ROOT / "README.md"
PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md")), ROOT / "deploy" / "README.md"]
TIMEOUT_S = 60
COLUMNS_MAX = 88
"""The longest line of code that the website shows without scrolling."""


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize(
    "page",
    [README, *(pytest.param(page, marks=pytest.mark.slow) for page in PAGES if page != README and examples(page))],
    ids=name_of,
)
@pytest.mark.short_lease
def test_page_examples_run(page: Path, request: pytest.FixtureRequest):
    with no_check_warnings():
        run_examples(page, request)


def test_examples_have_no_top_level_await():
    awaiting = [
        f"{name_of(page)}:{block.line}" for page in PAGES for block in examples(page) if has_top_level_await(block.text)
    ]

    assert not awaiting, listed("cannot run as a file:", awaiting)


@pytest.mark.slow
def test_examples_pass_pyright():
    pytest.importorskip("pyright")

    found = page_types.type_errors(page_types.MANUAL)

    assert not found, listed("python -m tests.architecture.page_types reports:", found)


def test_examples_fit_page_width():
    too_long = [
        f"{name_of(page)}:{number}"
        for page in PAGES
        for block in examples(page)
        for number, line in enumerate(block.text.splitlines(), start=block.line + 1)
        if len(line) > COLUMNS_MAX
    ]

    assert not too_long, listed(f"longer than {COLUMNS_MAX} columns:", too_long)


@pytest.mark.gate
def test_links_resolve():
    missing = [
        f"{name_of(page)}: {target}" for page in PAGES for target in _local_links(page) if not _exists(page, target)
    ]

    assert not missing, listed("no such file or heading:", missing)


def test_metrics_page_is_up_to_date():
    assert metrics_page.PAGE.read_text(encoding="utf-8") == metrics_page.render(), "run: make docs"


def test_alert_metrics_exist():
    rules = (ROOT / "deploy" / "prometheus" / "rules.yml").read_text(encoding="utf-8")

    assert set(re.findall(r"\bdbgrains_\w+", rules)) <= metrics_page.names()


def test_settings_page_is_up_to_date():
    sections = set(re.findall(r"^### `(\w+)`$", settings_page.render(), flags=re.MULTILINE))

    assert sections == {name for name in config.__all__ if name.endswith(settings_page.ENDINGS)}
    assert settings_page.PAGE.read_text(encoding="utf-8") == settings_page.render(), "run: make docs"
    assert settings_page.COMMON_PAGE.read_text(encoding="utf-8") == settings_page.render_common(), "run: make docs"


def test_every_setting_has_description():
    assert re.findall(r"^\| (`\w+`).*\|  \|$", settings_page.render(), flags=re.MULTILINE) == []


@pytest.mark.parametrize("page", [api_page, cli_page, contents_page, errors_page], ids=lambda page: page.PAGE.name)
def test_generated_page_is_up_to_date(page: ModuleType):
    assert page.PAGE.read_text(encoding="utf-8") == page.render(), "run: make docs"


def test_cli_page_has_each_command_once():
    shown = [name for names, _ in cli_page.SECTIONS.values() for name in names.split()]

    assert sorted(shown) == sorted(COMMANDS)


def test_cli_examples_use_existing_options():
    for name, *arguments in map(shlex.split, cli_page.EXAMPLES):
        known = {flag for parameter in cli_page.commands()[name].params for flag in parameter.opts}

        assert {word for word in arguments if word.startswith("-")} <= known, name


def test_errors_page_has_each_error_once():
    classes = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, Exception)]

    assert sorted(errors_page.names()) == sorted(each.__name__ for each in classes)


def test_exception_tree_matches_bases():
    path, shown = [errors.DbgrainsError], {errors.DbgrainsError}
    for indent, name in re.findall(r"^    ([│ ]*)[├└]── (\w+)", errors.__doc__ or "", flags=re.MULTILINE):
        path[len(indent) // 4 + 1 :] = [getattr(errors, name)]
        assert path[-2] in path[-1].__bases__, name
        shown.add(path[-1])

    assert shown == {each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, Exception)}


@pytest.mark.gate
def test_documented_log_events_exist():
    page = (ROOT / "docs" / "reference" / "log-events.md").read_text(encoding="utf-8")
    events = re.findall(r"^[|-] `([^`]+)`", page, flags=re.MULTILINE)
    logged = set()
    for node in (node for source in sources(PACKAGE) for node in source.nodes):
        match node:
            case ast.Call(args=[ast.Constant(event), *_]) | ast.Assign([ast.Name("event")], ast.Constant(event)):
                logged.add(event)
            case ast.Call(args=[ast.IfExp(_, ast.Constant(event), ast.Constant(other)), *_]):
                logged |= {event, other}

    assert events
    assert [event for event in events if event not in logged] == []


def _local_links(page: Path) -> list[str]:
    text = re.sub(r"```.*?```|`[^`]*`", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    return sorted({target for target in re.findall(r"\]\(([^)\s]+)\)", text) if "://" not in target})


def _exists(page: Path, target: str) -> bool:
    path, _, anchor = target.partition("#")
    linked = (page.parent / path).resolve() if path else page
    if not linked.exists():
        return False
    if not anchor or linked.suffix != ".md":
        return True
    headings = re.findall(r"^#+ (.*)$", linked.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return anchor in map(markdown.anchor, headings)
