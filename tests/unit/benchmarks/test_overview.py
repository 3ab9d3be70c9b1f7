"""`make bench` runs the core on any machine."""

import pytest

from benchmarks import __main__ as command
from benchmarks.harness import overview


@pytest.fixture
def scales_on_machine(monkeypatch):
    """Runs the overview in virtual time, `slowdown` times as long as usual. Returns the scale of each benchmark."""

    def run(slowdown):
        now, scales = [0.0], {}

        def run_isolated(name, effort, _):
            scales[name] = effort.scale / overview.EFFORT.scale
            now[0] += (overview.CORE | overview.FURTHER)[name] * slowdown * (1 + scales[name]) / 2
            return []

        monkeypatch.setattr(overview, "monotonic", lambda: now[0])
        monkeypatch.setattr(command, "run_isolated", run_isolated)
        assert command.main([]) == 0
        return scales

    return run


def test_usual_machine_runs_everything_in_full(scales_on_machine, capsys):
    assert scales_on_machine(1) == dict.fromkeys(overview.CORE | overview.FURTHER, 1)
    assert "shortened" not in capsys.readouterr().err


@pytest.mark.parametrize("slowdown", [2, 50])
def test_slow_machine_shortens_the_core_and_says_so(scales_on_machine, capsys, slowdown):
    scales = scales_on_machine(slowdown)

    said = capsys.readouterr().err
    for name in ("activation", "lookups", "pubsub", "failover"):
        assert overview.SHARE_MIN <= scales[name] < 1
        assert f"the rounds of {name} are shortened to {scales[name]:.0%}" in said
    assert all(name in scales or f"make bench ARGS={name}" in said for name in overview.FURTHER)
