"""`make mutants` generates plausible bugs, and lists those that no test detects."""

import subprocess
import textwrap
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.long.mutants.__main__ import ROOT, main
from tests.long.mutants.bench import Bench
from tests.long.mutants.mutation import mutations, with_probes
from tests.long.mutants.tests_of import unit_tests_of, wider_tests_of
from tests.long.mutants.worker import Result


def mistakes_in(statement: str, returns: str = "object") -> list[str]:
    """The statement with each mistake that can be made in it."""
    source = f"def function() -> {returns}:\n    {statement}\n".encode()
    return [mutation.shown(source)[1] for mutation in mutations(source)]


@pytest.mark.parametrize(
    ("statement", "mistakes"),
    [
        ("x = a < b", ["x = (a <= b)", "x = (a >= b)"]),
        ("x = a is None", ["x = (a is not None)"]),
        ("x = a and b", ["x = (a or b)"]),
        ("x = not a", ["x = (a)"]),
        ("x = a + 1", ["x = (a - 1)", "x = a + 2"]),
        ("x = min(a, b)", ["x = max(a, b)"]),
        ("x = f(True)", ["x = f(False)"]),
        ("if a: f(b)", ["if (not a): f(b)", "if a: pass"]),
        ("await f(a)", ["pass"]),
        ("self.x = a", ["pass"]),
        ("x += a", ["pass"]),
        ("del x[a]", ["pass"]),
        ("raise Error(1)", ["pass"]),
        ("x = 'é' if a else b", ["x = 'é' if (not a) else b"]),
    ],
)
def test_statement_mutations(statement: str, mistakes: list[str]):
    assert mistakes_in(statement) == mistakes


@pytest.mark.parametrize(
    ("returns", "mistakes"),
    [
        ("bool", ["return False", "return True"]),
        ("int", ["return 0"]),
        ("Grain | None", ["return None"]),
        ("list[int]", ["return []"]),
        ("Grain", []),
    ],
)
def test_return_becomes_typed_constant(returns: str, mistakes: list[str]):
    assert mistakes_in("return self.x", returns) == mistakes


@pytest.mark.parametrize("statement", ["self._log.info('x', n=1)", "assert a > b", "x: Literal[1]", "x = f'{a + 1}'"])
def test_docs_and_annotations_are_not_mutated(statement: str):
    assert mistakes_in(statement) == []


def test_unit_tests_are_selected_first():
    source = ROOT / "dbgrains" / "jobs" / "reminders" / "times.py"

    assert unit_tests_of(ROOT, source) == ["tests/unit/jobs"]
    assert "tests/conformance/jobs" in wider_tests_of(ROOT, source)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A project with one function, whose test doesn't try the edge."""
    files = {
        "dbgrains/__init__.py": "",
        "dbgrains/ages/rules.py": """
            def is_adult(age):
                return age >= 18
            """,
        "tests/unit/ages/test_rules.py": """
            from dbgrains.ages.rules import is_adult

            def test_children_are_no_adults():
                assert is_adult(30) and not is_adult(5)
            """,
        "conftest.py": """
            from hypothesis import settings

            settings.register_profile("quick")
            """,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(textwrap.dedent(text), encoding="utf-8")
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    return tmp_path


@pytest.mark.thorough
def test_surviving_mutants_are_listed(checkout: Path, capsys: pytest.CaptureFixture[str]):
    before = {path: path.read_bytes() for path in checkout.rglob("*") if path.is_file()}

    status = main(["dbgrains/ages", "--count", "0"], root=checkout)

    said = capsys.readouterr().out
    assert status == 1, said
    assert said.endswith(
        "2 of 3 mistakes were not noticed\n"
        "dbgrains/ages/rules.py:3\n  - return age >= 18\n  + return (age > 18)\n"
        "dbgrains/ages/rules.py:3\n  - return age >= 18\n  + return age >= 19\n"
    )
    assert {path: path.read_bytes() for path in checkout.rglob("*") if path.is_file()} == before


@pytest.mark.thorough
def test_baseline_failures_are_shown(checkout: Path, capsys: pytest.CaptureFixture[str]):
    (checkout / "tests" / "unit" / "ages" / "test_rules.py").write_text("def test_broken():\n    assert False\n")

    status = main(["dbgrains/ages"], root=checkout)

    assert status == 2
    assert "test_broken" in capsys.readouterr().out


def test_probes_record_reached_mutants():
    source = b"def f(a, out):\n    out.append(a + 1)\n    if not a:\n        return max(a, 0)\n    return out\n"
    numbered = dict(enumerate(mutations(source)))
    lines = set()
    system = SimpleNamespace(audit=lambda _, number: lines.add(numbered[number].line))
    module = {"__import__": lambda _: system}

    exec(with_probes(source, numbered), module)

    assert module["f"](1, []) == [2]
    assert lines == {2, 3}


@pytest.mark.thorough
@pytest.mark.parametrize(("usual_s", "outcome"), [(0, "hangs"), (1, "undecided")])
def test_timeout_kills_only_if_baseline_is_quick(checkout, tmp_path_factory, usual_s, outcome):
    rules = "import time\ndef is_adult(age):\n    time.sleep({})\n    return age >= 18\n"
    (checkout / "dbgrains/ages/rules.py").write_text(rules.format(usual_s))
    bench = Bench(checkout, tmp_path_factory.mktemp("copy"), spare_s=5)
    test = Result("tests/unit/ages/test_rules.py::test_children_are_no_adults")

    verdict = bench.judge([test], {"dbgrains/ages/rules.py": rules.format(600).encode()})

    assert verdict.outcome == outcome
