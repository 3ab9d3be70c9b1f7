"""The version matrix stays in step with the tests and with pyproject.toml."""

import yaml

from tests.long.matrix import suites
from tests.long.matrix.environments import PYPROJECT, ROOT, floors

PYTHON = PYPROJECT["project"]["requires-python"].removeprefix(">=")


def test_selected_tests_exist():
    selected = [suite for value in vars(suites).values() if isinstance(value, list) for suite in value]

    assert selected
    assert [suite for suite in selected if not (ROOT / suite.partition("::")[0]).exists()] == []


def test_every_dependency_has_a_lower_bound():
    assert [pin for pin in floors() if "==" not in pin.partition(";")[0]] == []


def test_classifiers_match():
    classifiers = PYPROJECT["project"]["classifiers"]

    assert [one.rpartition(" ")[2] for one in classifiers if "Python :: 3." in one] == [PYTHON]


def jobs_of(workflow):
    return yaml.safe_load((ROOT / ".github" / "workflows" / workflow).read_text(encoding="utf-8"))["jobs"]


def test_github_workflow_uses_the_required_python():
    jobs = jobs_of("ci.yml")
    [of_gate] = [step["with"]["python-version"] for step in jobs["gate"]["steps"] if "setup-python" in str(step)]

    assert of_gate == PYTHON


def test_nightly_jobs_have_each_test_file_once():
    folders = " ".join(jobs_of("nightly.yml")["tests"]["strategy"]["matrix"]["paths"]).split()
    files = [file for root in ("tests", "examples") for file in (ROOT / root).rglob("test_*.py")]

    assert files
    assert [file for file in files if sum(file.is_relative_to(ROOT / folder) for folder in folders) != 1] == []
