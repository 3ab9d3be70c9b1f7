"""The scenarios in docs/design/stories.md match the current behavior."""

import pytest

from tests.simulation.core.cluster.stories import PAGE, SCENARIOS, section

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("scenario", SCENARIOS, ids=[scenario.__name__ for scenario in SCENARIOS])
def test_page_matches_scenario(scenario):
    told = section(scenario)

    page = PAGE.read_text(encoding="utf-8")

    heading = told.partition("\n")[0]
    written = heading + page.partition(heading)[2].partition("\n## ")[0]
    assert _events(written) == _events(told), f"`make docs` writes the page anew; look at what changes:\n{told}"


def _events(trace: str) -> list[str]:
    """The lines of a trace. Those of one moment are in any order, which may change with every draw of a pause."""
    return sorted(trace.strip().splitlines())


def test_page_has_no_extra_scenario():
    page = PAGE.read_text(encoding="utf-8")

    assert page.count("\n## ") == len(SCENARIOS)
