"""The command names the remedy for a Typer that is too old for its Click."""

import pytest

from dbgrains.cli.typer_version import check_typer


def install(monkeypatch, typer, click):
    monkeypatch.setattr("typer.__version__", typer)
    monkeypatch.setattr("importlib.metadata.version", {"click": click}.get)


@pytest.mark.parametrize(
    ("typer", "click", "warns"),
    [("0.12.4", "8.1.8", False), ("0.12.4", "8.2.1", True), ("0.13.0", "8.5.1", True), ("0.16.0", "8.5.1", False)],
)
def test_usable_pair_runs(monkeypatch, capsys, typer, click, warns):
    install(monkeypatch, typer, click)

    check_typer()

    assert ("pip install" in capsys.readouterr().err) == warns


def test_unusable_pair_exits(monkeypatch):
    install(monkeypatch, "0.12.4", "8.5.1")

    with pytest.raises(SystemExit, match="pip install"):
        check_typer()
