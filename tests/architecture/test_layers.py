"""Imports go down only, by the contracts in pyproject.toml, and their cycles stay small."""

import grimp
import pytest
from importlinter.cli import EXIT_STATUS_SUCCESS, lint_imports

from tests.architecture.source import ROOT, listed

CYCLE_MAX = 15
IN_CYCLES_MAX = 99


@pytest.mark.gate
def test_import_contracts_hold(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    monkeypatch.chdir(ROOT)
    # The linter configures logging, which would switch off the loggers of all later tests.
    monkeypatch.setattr("logging.config.dictConfig", lambda _: None)

    status = lint_imports(config_filename=str(ROOT / "pyproject.toml"), no_cache=True)

    assert status == EXIT_STATUS_SUCCESS, capsys.readouterr().out


@pytest.mark.gate
def test_import_cycles_stay_small():
    """Lazy imports count, because a reader must follow them too."""
    graph = grimp.build_graph("dbgrains", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}

    def reachable(start):
        found, pending = set(), [start]
        while pending:
            pending += (new := imports[pending.pop()] - found)
            found |= new
        return found

    below = {module: reachable(module) for module in imports}
    largest = max(({other for other in below[module] if module in below[other]} for module in imports), key=len)

    assert len(largest) <= CYCLE_MAX, listed("pass a helper what it uses, or move a definition down:", sorted(largest))
    assert sum(module in below[module] for module in imports) <= IN_CYCLES_MAX, "more modules are in import cycles"
