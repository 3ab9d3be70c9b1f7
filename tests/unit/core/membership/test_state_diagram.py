"""The state diagram in docs/design/membership.md matches the code."""

from pathlib import Path

from tests.unit.core.membership.state_diagram import diagram

PAGE = Path(__file__).parents[4] / "docs" / "design" / "membership.md"


def test_diagram_matches_state_table():
    assert diagram() in PAGE.read_text(encoding="utf-8")
