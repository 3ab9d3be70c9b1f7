"""A manifest that was written for a released example still configures it."""

import re

import pytest

from tests.released.packages import ROOT, releases_since, unpack

pytestmark = pytest.mark.slow


def variables_in(tree):
    return {
        (path.parent.name, variable)
        for path in tree.glob("examples/*/*.py")
        if not path.name.startswith("test_")
        for variable in re.findall(r'(?:environ\.get\(|environ\[|getenv\()"(\w+)"', path.read_text(encoding="utf-8"))
    }


@pytest.mark.parametrize("version", releases_since("0.5.0"))
def test_examples_read_their_released_variables(version, tmp_path):
    released = variables_in(unpack(version, tmp_path))

    assert len(released) > 10
    assert released - variables_in(ROOT) == set()
