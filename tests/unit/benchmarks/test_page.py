"""Measuring one question again costs docs/figures.md none of its other figures."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import page
from benchmarks.report import Row, Target


@pytest.fixture
def copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "figures.md"
    path.write_bytes(page.PAGE.read_bytes())
    monkeypatch.setattr(page, "PAGE", path)
    return path


def test_a_question_replaces_its_own_section_and_leaves_all_others_as_they_are(copy: Path):
    before = copy.read_text(encoding="utf-8").split("\n## ")

    page.update({"memory": [Row.of("a grain", 5, "B", Target())]}, "a machine")

    after = copy.read_text(encoding="utf-8").split("\n## ")
    [changed] = [new for old, new in zip(before, after, strict=True) if new != old]
    assert "| a grain | 5 B |" in changed
    assert changed.endswith("`make bench ARGS=memory`, a machine.\n")
