"""The version matrix stays in step with the tests and with pyproject.toml."""

import yaml

from tests.long.matrix import suites
from tests.long.matrix.environments import PYPROJECT, ROOT, floors
from tests.long.matrix.interpreters import VERSIONS


def test_selected_tests_exist():
    selected = [suite for value in vars(suites).values() if isinstance(value, list) for suite in value]

    assert selected
    assert [suite for suite in selected if not (ROOT / suite.partition("::")[0]).exists()] == []


def test_every_dependency_has_a_lower_bound():
    assert [pin for pin in floors() if "==" not in pin.partition(";")[0]] == []


def test_classifiers_and_ci_match():
    classifiers = PYPROJECT["project"]["classifiers"]

    assert tuple(one.rpartition(" ")[2] for one in classifiers if "Python :: 3." in one) == VERSIONS
    assert f"newest={VERSIONS[-1]}\n" in (ROOT / ".ci" / "run").read_text(encoding="utf-8")


def test_github_workflow_covers_supported_pythons():
    workflow = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text(encoding="utf-8"))

    assert tuple(workflow["jobs"]["make"]["strategy"]["matrix"]["python"]) == VERSIONS
