"""`dbgrains migrate --schema-file`, as a team uses it in CI. The programs name a database that does not exist."""

import json
import sys
import textwrap
from itertools import count

import pytest
from typer.testing import CliRunner

from dbgrains.cli.application import application_for
from dbgrains.cli.migrate import file_check

HEAD = """
import enum, time
from dataclasses import dataclass, field
from datetime import date, datetime
from dbgrains import Cluster, Grain, State
"""

SOURCE = """
class Status(enum.Enum):
    OPEN = "open"

@dataclass
class Credit:
    amount: int = 0
    token: str = "hunter2"
    status: Status = Status.OPEN

class Account(Grain, transactional=True):
    credit = State(Credit)
    limit = State(int, default=100)
"""

NUMBERS = count()


@pytest.fixture
def migrate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))

    def run(source, *options, runs_twice=False):
        """The second run takes seconds, so only the tests about it have one."""
        name = f"schema_file_app{next(NUMBERS)}"
        database = f"redis='unix://{tmp_path}/missing.sock'"
        tail = f"\ncluster = Cluster('bank', kinds=Grain.__subclasses__()[-1:], {database})\n"
        (tmp_path / f"{name}.py").write_text(HEAD + textwrap.dedent(source) + tail)
        with monkeypatch.context() as patch:
            if not runs_twice:
                patch.setattr(file_check, "_without_varying_defaults", lambda file, _: file)
            result = CliRunner().invoke(
                application_for(["migrate"]),
                ["migrate", "--program", f"{name}.py", "--schema-file", "schema.json", *options],
            )
        return result.exit_code, result.output

    return run


@pytest.fixture
def text(tmp_path):
    return (tmp_path / "schema.json").read_text


def test_file_is_stable_and_has_no_strings(migrate, text):
    assert migrate(SOURCE, "--check")[0] == 1
    assert migrate(SOURCE)[0] == 0
    first = text()

    assert migrate(SOURCE.replace("hunter2", "other"), "--check") == (0, "schema.json matches the code.\n")
    migrate(SOURCE.replace("hunter2", "other"))

    assert text() == first
    assert "hunter2" not in first


def test_harmless_edit_is_one_line_that_must_be_recorded(migrate, text):
    migrate(SOURCE)
    before, edited = text().splitlines(), SOURCE.replace("    token:", "    note: int = 7\n    token:")

    code, output = migrate(edited, "--check")
    assert (code, text().splitlines()) == (1, before)
    assert "differs from the code in: account.credit" in output

    assert (migrate(edited)[0], migrate(edited, "--check")[0]) == (0, 0)
    [line] = set(text().splitlines()) - set(before)
    assert json.loads(line.rstrip(",")) == {"name": "note", "type": "int", "default": {"value": "7"}}


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [("amount", "cents", "account.credit.amount"), ("=100", "=5", "account.limit"), ("Account", "Purse", "account")],
)
def test_finding_keeps_the_file_until_it_is_accepted(migrate, text, old, new, name):
    migrate(SOURCE)
    before, edited = text(), SOURCE.replace(old, new)

    code, output = migrate(edited, "--json")
    assert (code, [one["name"] for one in json.loads(output)["findings"]], text()) == (1, [name], before)

    assert (migrate(edited, "--accept", name)[0], migrate(edited, "--check")[0]) == (0, 0)
    assert [line.partition(":")[0] for line in json.loads(text())["accepted"]] == [name]


def test_accepting_one_default_does_not_accept_the_next(migrate):
    migrate(SOURCE)
    migrate(SOURCE.replace("=100", "=5"), "--accept", "account.limit")

    assert migrate(SOURCE.replace("=100", "=6"))[0] == 1


def test_question_fails_the_check_but_needs_no_acceptance(migrate):
    migrate(SOURCE)
    edited = SOURCE.replace("amount: int = 0", "day: date | None = None")

    code, output = migrate(edited, "--check", "--json")

    assert (code, [one["name"] for one in json.loads(output)["questions"]]) == (1, ["account.credit.amount"])
    assert migrate(edited)[0] == 0


def test_new_enum_member_gets_a_note(migrate):
    migrate(SOURCE)

    code, output = migrate(SOURCE.replace('OPEN = "open"', 'OPEN = "open"\n    HELD = "held"'))

    assert code == 0
    assert 'account.credit.status  old code cannot load the new value "held"' in output


def test_setting_may_change(migrate, text):
    migrate(SOURCE, "--accept-setting", "account.limit")

    assert migrate(SOURCE.replace("=100", "=5"), "--check")[0] == 0
    assert json.loads(text())["settings"] == ["account.limit"]


@pytest.mark.slow
def test_default_that_varies_between_runs_is_no_change(migrate, text):
    varying = (
        "at: float = time.time()\n    second: int = int(time.time())\n    now: datetime = datetime.now()\n    token:"
    )
    source = SOURCE.replace("token:", varying)
    migrate(source, runs_twice=True)
    first = text()

    assert migrate(source, "--check", runs_twice=True)[0] == 0
    assert migrate(source.replace("=100", "=5"), runs_twice=True)[0] == 1
    assert text() == first


@pytest.mark.parametrize("content", ["<<<<<<< HEAD\n{}", '{"name": "web", "version": "1.0"}', '{"format": 2}', ""])
def test_other_file_is_not_overwritten(migrate, text, tmp_path, content):
    (tmp_path / "schema.json").write_text(content)

    code, output = migrate(SOURCE)

    assert (code, text()) == (2, content)
    assert "is not a schema file" in output


def test_file_from_a_windows_checkout_matches(migrate, text, tmp_path):
    migrate(SOURCE)
    (tmp_path / "schema.json").write_bytes(text().replace("\n", "\r\n").encode("utf-8-sig"))

    assert migrate(SOURCE, "--check")[0] == 0


DEFAULTS = """
import pydantic

@dataclass
class Invoice:
    tax: int{}

class Customer(pydantic.BaseModel):
    plan: str{}

class Account(Grain, transactional=True):
    invoice = State(Invoice)
    customer = State(Customer)

    async def remind(self, days: int{}) -> None: ...
"""


def test_lost_default_is_a_finding_and_a_gained_one_is_none(migrate):
    required, optional = DEFAULTS.format("", "", ""), DEFAULTS.format(" = 0", " = 'free'", " = 3")
    assert (migrate(required)[0], migrate(optional)[0]) == (0, 0)

    code, output = migrate(required, "--json")

    names = sorted(one["name"] for one in json.loads(output)["findings"])
    assert (code, names) == (1, ["account.customer.plan", "account.invoice.tax", "account.remind.days"])
    assert (migrate(required, "--accept", "account")[0], migrate(required, "--check")[0]) == (0, 0)


TWO_FIELDS = """
@dataclass
class Name:
    {}: str = ""
    {}: str = ""

class Person(Grain, transactional=True):
    name = State(Name)
"""

TWO_STATES = """
class Person(Grain, transactional=True):
    {} = State(str)
    {} = State(str)
"""


@pytest.mark.parametrize(
    ("source", "advice"),
    [(TWO_FIELDS, 'AliasChoices("last", "family")'), (TWO_STATES, "declare the right one with name='last'")],
    ids=["fields", "states"],
)
def test_rename_names_all_candidates(migrate, source, advice):
    migrate(source.format("first", "last"))

    first, last = json.loads(migrate(source.format("given", "family"), "--json")[1])["findings"]

    assert all("'given'" in one["consequence"] and "'family'" in one["consequence"] for one in (first, last))
    assert advice in last["remedy"]
