"""The version matrix stays in step with the tests and with pyproject.toml."""

import tomllib

from tests.matrix.__main__ import ROOT, SMOKE_SUITES, SUITES
from tests.matrix.interpreters import VERSIONS


def test_selected_tests_exist():
    assert [suite for suite in SUITES + SMOKE_SUITES if not (ROOT / suite.partition("::")[0]).exists()] == []


def test_classifiers_and_ci_match():
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["classifiers"]

    assert tuple(one.rpartition(" ")[2] for one in classifiers if "Python :: 3." in one) == VERSIONS
    assert f"newest={VERSIONS[-1]}\n" in (ROOT / ".ci" / "run").read_text(encoding="utf-8")
