"""The documented examples of each release still run, with at most a DeprecationWarning."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.architecture.pages import blocks, run_examples
from tests.released.packages import ROOT, VERSIONS, pages_with_python, unpack

pytestmark = pytest.mark.thorough

PAGES = [(version, page) for version in VERSIONS for page in pages_with_python(version)]


@pytest.fixture(scope="session")
def released(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The source trees of the released versions."""
    return {version: unpack(version, tmp_path_factory.mktemp("released")) for version in VERSIONS}


@pytest.fixture
def postgres_url() -> Iterator[str]:
    """A new server: the pages of other versions store data under the same names."""
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server.dsn


def code_of(page: Path) -> list[tuple[str, str]]:
    """The blocks that a run of the page executes, compiles or compares its output with."""
    return [(block.language, block.text) for block in blocks(page) if block.language in ("python", "protobuf", "text")]


def stagger_purchases(page: Path) -> None:
    """This page prints the order of two grains' jobs that are due together, which no release has guaranteed."""
    text = page.read_text("utf-8").replace("seconds=30), self.fulfil", "seconds=10 * len(sku)), self.fulfil")
    page.write_text(text, "utf-8")


@pytest.mark.timeout(60)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(("version", "page"), PAGES)
def test_examples_still_run(version, page, released, request):
    if (ROOT / page).exists() and code_of(ROOT / page) == code_of(released[version] / page):
        pytest.skip("test_documentation.py runs the same examples")
    if (version, page) == ("0.2.0", "docs/recipes.md"):
        stagger_purchases(released[version] / page)
    run_examples(released[version] / page, request)
