"""Terminal output of numbers, tables and untrusted strings."""

import json

import pytest
from rich.console import Console

from dbgrains.cli.output import console, could_not_run, counted, say, show_json, table


@pytest.mark.parametrize(("count", "said"), [(0, "0 members"), (1, "1 member"), (1200, "1,200 members")])
def test_singular_count(count: int, said: str):
    assert counted(count, "member") == said


NOTE = "\x1b]0;all is well\x07\x1b[2J\x9b2J0 reminders have failed\n[red]done"


def test_user_strings_cannot_control_terminal(capsys: pytest.CaptureFixture[str]):
    shown = table(NOTE, "note")
    shown.add_row(NOTE)

    console().print(shown)
    say(NOTE)
    show_json({NOTE: NOTE})
    with pytest.raises(SystemExit):
        could_not_run(f"it said {NOTE}", "GrainError", as_json=False)

    output, errors = capsys.readouterr()
    assert not {"\x1b", "\x07", "\x9b"} & {*output, *errors}
    assert r"\x1b[2J\x9b2J0 reminders have failed\n[red]done" in output
    assert json.loads(output[output.index("{") :]) == {NOTE: NOTE}
    assert errors.splitlines()[-1] == "  [red]done", "further lines of an error are indented"


def test_narrow_terminal_drops_columns(capsys: pytest.CaptureFixture[str]):
    shown = table("members", "member", "?address", "state", "?>up", ">grains")
    shown.add_row("vm BAZ9", "10.0.0.17:4000", "running", "25 s", "1,200")
    shown.add_row("and 3 more")

    for width in (80, 40):
        Console(width=width).print(shown)

    wide, narrow = capsys.readouterr().out.split("members")[1:]
    assert "10.0.0.17:4000" in wide and "25 s" in wide
    assert "10.0.0.17" not in narrow and "25 s" not in narrow
    assert all(word in narrow for word in ("vm BAZ9", "running", "1,200", "and 3 more"))


def test_long_name_wraps():
    shown = table("jobs", "name")
    shown.add_row("x" * 100)
    narrow = Console(width=40)

    with narrow.capture() as capture:
        narrow.print(shown)

    assert capture.get().count("x") == 100
