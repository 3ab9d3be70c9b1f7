"""Command-line options, and the errors for invalid arguments or an unreachable or misconfigured Redis."""

import asyncio
import atexit
import json
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest
import structlog
from click.testing import Result
from typer.testing import CliRunner

from dbgrains import Cluster
from dbgrains.cli.application import application_for
from dbgrains.cli.output import EXIT_COULD_NOT_RUN, EXIT_PROBLEM_FOUND
from dbgrains.testing.redis_server import EmbeddedRedis
from dbgrains.version import __version__

HELD = socket.socket()
"""Bound and not listening: connections are refused, and no other process gets the port."""

HELD.bind(("127.0.0.1", 0))
atexit.register(HELD.close)
NO_POSTGRES = f"postgresql://127.0.0.1:{HELD.getsockname()[1]}/shop"
NOBODY = f"redis://127.0.0.1:{HELD.getsockname()[1]}"


@pytest.fixture(autouse=True)
def _logs_as_before() -> Iterator[None]:
    yield
    structlog.reset_defaults()


def run(*arguments: str, **variables: str) -> Result:
    environment = {"DBGRAINS_REDIS": None, "DBGRAINS_CLUSTER": None, "COLUMNS": "200", **variables}
    runner = CliRunner()
    runner.mix_stderr = False  # click before 8.2 mixes it into stdout
    return runner.invoke(application_for(arguments), list(arguments), env=environment)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["where", "nothing", "--cluster", "c"], "KIND/ID"),
        (["where", "/x", "--cluster", "c"], "kind"),
        (["where", "a/", "--cluster", "c"], "identity"),
        (["members"], "--cluster"),
        (["members", "--cluster", "c", "--timeout", "0"], "more than 0"),
        (["members", "--cluster", "c", "--tls-key", "k.pem"], "go together"),
        (["activations", "--cluster", "c", "--limit", "-1"], "--limit"),
        (["drain", "--cluster", "c"], "MEMBER"),
        (["bench", "--seconds", "0"], "--seconds"),
        (["demo", "--members", "1"], "one of them is killed"),
        (["no-such-command"], "no-such-command"),
        (["call", "cart", "add", "--cluster", "c"], "KIND/ID"),
        (["--cluster", "c", "--timeout", "0", "members"], "more than 0"),
        (["--tls-key", "k.pem", "demo"], "`dbgrains demo` has no such option"),
        (["reminders", "--cluster", "c", "--retry"], "such as 'subscription/ada renew'"),
        (["state", "order/5"], "dbgrains why KIND/ID --state"),
    ],
)
def test_invalid_argument_is_named(arguments: list[str], text: str):
    result = run(*arguments)

    assert result.exit_code == EXIT_COULD_NOT_RUN
    assert text in result.stderr
    as_json = run(*arguments, "--json")
    assert as_json.exit_code == EXIT_COULD_NOT_RUN
    assert text in json.loads(as_json.stdout)["error"]["text"]


@pytest.mark.parametrize(("cluster", "redis"), [("", NOBODY), ("shop", "http://localhost")], ids=["cluster", "redis"])
def test_invalid_cluster_or_redis_gives_json_error(cluster: str, redis: str):
    result = run("members", "--json", DBGRAINS_CLUSTER=cluster or "a" * 2000, DBGRAINS_REDIS=redis)

    assert result.exit_code == EXIT_COULD_NOT_RUN
    assert json.loads(result.stdout)["error"]["text"]


@pytest.mark.slow
def test_unreachable_redis_gives_short_error():
    result = run("members", "--json", DBGRAINS_CLUSTER="shop", DBGRAINS_REDIS=NOBODY)

    assert result.exit_code == EXIT_COULD_NOT_RUN
    assert NOBODY.removeprefix("redis://") in json.loads(result.stdout)["error"]["text"]


def test_members_are_listed_when_redis_is_full():
    with EmbeddedRedis() as server:
        assert server.reply_to("CONFIG", "SET", "maxmemory", "1") == "OK"

        members = run("members", "--json", "--cluster", "shop", "--redis", server.url)

    assert (members.exit_code, json.loads(members.stdout)) == (EXIT_PROBLEM_FOUND, [])


def test_empty_cluster_has_no_members():
    with EmbeddedRedis() as server:
        members = run("members", "--json", "--cluster", "shop", "--redis", server.url)
        where = run("where", "cart/1", "--cluster", "shop", "--redis", server.url)

    assert (members.exit_code, json.loads(members.stdout)) == (EXIT_PROBLEM_FOUND, [])
    assert where.exit_code == EXIT_COULD_NOT_RUN
    assert "'shop' has no members" in where.stderr


@pytest.mark.parametrize(
    ("options", "check", "advice"),
    [
        ({"maxmemory": "100mb", "maxmemory-policy": "allkeys-lru"}, "eviction", "noeviction"),
        ({"min-replicas-to-write": "1"}, "role", "restore a replica"),
    ],
)
def test_doctor_finds_risks_to_leases(options: dict[str, str], check: str, advice: str):
    with EmbeddedRedis(options=options) as server:
        result = run("doctor", "--json", DBGRAINS_REDIS=server.url)

    assert result.exit_code == EXIT_PROBLEM_FOUND
    findings = json.loads(result.stdout)
    problems = [one["check"].split()[-1] for one in findings if one["status"] == "problem"]
    assert [problem for problem in problems if problem != "latency"] == [check], "a busy machine has that one too"
    assert advice in next(one["advice"] for one in findings if one["status"] == "problem")


@pytest.mark.thorough
def test_doctor_reports_unreachable_redis():
    result = run("doctor", DBGRAINS_REDIS=NOBODY)

    assert result.exit_code == EXIT_PROBLEM_FOUND
    assert NOBODY.removeprefix("redis://") in result.output


@pytest.mark.slow
def test_global_options_override_environment():
    found = run("--redis", NOBODY, "--cluster", "c", "members", "--json", DBGRAINS_REDIS="redis://example.invalid")

    assert found.exit_code == EXIT_COULD_NOT_RUN
    assert NOBODY.removeprefix("redis://") in json.loads(found.stdout)["error"]["text"]


def test_help_lists_commands_first_and_bare_flags():
    whole, command = run("--help").stdout, run("members", "--help").stdout

    assert "--tls-certificate" not in whole
    assert command.index("--json") < command.index("Connection") < command.index("--cluster")
    assert "bool" not in whole.lower() + command.lower()


def test_help_reflows_docstrings():
    command = application_for(["doctor"]).registered_commands[0]

    assert "and skip Redis unless" in command.help
    assert "\n\nChanges nothing." in command.help


def test_version_matches_package():
    assert run("--version").stdout.strip() == f"dbgrains {__version__}"


def test_shell_completion():
    asked = {"_DBGRAINS_COMPLETE": "complete_bash", "COMP_WORDS": "dbgrains mem", "COMP_CWORD": "1"}

    found = CliRunner().invoke(application_for([]), [], env=asked, prog_name="dbgrains")

    assert found.stdout.split() == ["members"]


@pytest.mark.gate
def test_export_and_import_report_redis_only_mode(tmp_path):
    async def join_once(url: str) -> None:
        async with Cluster("c", kinds=[], redis=url):
            pass

    file = str(tmp_path / "shop.jsonl")
    with EmbeddedRedis() as redis:
        asyncio.run(join_once(redis.url))
        where = ("--redis", redis.url, "--cluster", "c")
        exported, imported = run("export", "--out", file, *where), run("import", file, "--json", *where)
        as_text = run("import", file, *where)

    assert "Only Redis was read. If the service stores data in PostgreSQL" in exported.stderr
    assert "outbox calls during it, a restore can lose" in exported.stderr
    assert "Only Redis was written" in imported.stderr
    assert "The first search rebuilds an index" in as_text.stdout
    assert json.loads(imported.stdout)["grains"] == 0


@pytest.mark.parametrize(
    ("options", "variables", "text"),
    [
        (("--program", "PROGRAM", "--redis", f"{NOBODY}/1"), {}, "Give only one of them"),
        (("--redis", f"{NOBODY}/1"), {"DBGRAINS_PROGRAM": "PROGRAM"}, "Give only one of them"),
        (("--program", "PROGRAM"), {"DBGRAINS_REDIS": f"{NOBODY}/1"}, "Give only one of them"),
        (("--program", "PROGRAM", "--postgres", NO_POSTGRES), {}, "uses no PostgreSQL"),
        (("--postgres", NO_POSTGRES), {"DBGRAINS_PROGRAM": "PROGRAM"}, "uses no PostgreSQL"),
        (("--program", "PROGRAM", "--cluster", "staging"), {}, "uses the data of cluster 'shop'"),
        (("--cluster", "c", "--redis", NOBODY, "--consul", NOBODY, "--kubernetes"), {}, "conflict"),
    ],
)
def test_conflicting_database_options_are_rejected(tmp_path, monkeypatch, options, variables, text):
    program = shop_program(tmp_path, monkeypatch)
    options = [one.replace("PROGRAM", program) for one in options]
    variables = {name: value.replace("PROGRAM", program) for name, value in variables.items()}

    result = run("export", "--out", str(tmp_path / "shop.jsonl"), *options, **variables, COLUMNS="400")

    assert result.exit_code == EXIT_COULD_NOT_RUN
    assert text in " ".join(result.stderr.replace("│", " ").split())


@pytest.mark.gate
def test_matching_redis_option_is_accepted(tmp_path, monkeypatch):
    url = NOBODY.replace("//", "//operator:secret@") + "/0"

    result = run("members", "--redis", url, "--program", shop_program(tmp_path, monkeypatch))

    assert "Give only one" not in result.stderr
    assert NOBODY.removeprefix("redis://") in result.stderr, "it tries to connect"


@pytest.mark.parametrize(
    ("url", "is_rejected"),
    [(f"{NO_POSTGRES}2", True), (NO_POSTGRES.replace("//", "//operator:secret@"), False)],
    ids=["another database", "another user"],  # the port differs between xdist workers
)
def test_postgres_option_must_match_app(tmp_path, monkeypatch, url, is_rejected):
    program = shop_program(tmp_path, monkeypatch, f"extensions=[dbgrains.PostgresStateStore({NO_POSTGRES!r})]")

    result = run("export", "--out", str(tmp_path / "shop.jsonl"), "--postgres", url, "--program", program)

    assert ("Give only one" in result.stderr) == is_rejected


def shop_program(directory, monkeypatch, more="") -> str:
    monkeypatch.syspath_prepend(directory)
    monkeypatch.delitem(sys.modules, "options_shop", raising=False)
    source = f"import dbgrains\ncluster = dbgrains.Cluster('shop', redis={NOBODY!r}, {more})"
    (directory / "options_shop.py").write_text(source)
    return "options_shop:cluster"


@pytest.mark.gate
def test_app_overrides_redis_env_except_for_data_commands(tmp_path, monkeypatch):
    program, other = shop_program(tmp_path, monkeypatch), f"{NOBODY}/1"

    assert "Give only one" not in run("members", "--program", program, DBGRAINS_REDIS=other).stderr
    assert "Give only one" in run("forget", "cart/ada", "--yes", "--program", program, DBGRAINS_REDIS=other).stderr


def test_help_groups_commands():
    output = run("--help").stdout

    texts = ["Run and call", "│ run ", "Inspect", "│ members ", "Background work", "│ jobs ", "Stored data", "│ find "]
    assert sorted(texts, key=output.index) == texts


def test_dev_port_needs_dev():
    result = run("run", "shop", "--dev-port", str(HELD.getsockname()[1]))

    assert result.exit_code == EXIT_COULD_NOT_RUN
    assert "add --dev" in result.stderr


@pytest.mark.gate
def test_help_describes_the_commands_without_importing_them():
    listing = subprocess.run([sys.executable, "-v", "-m", "dbgrains", "--help"], capture_output=True, check=True)

    assert b"import 'dbgrains.cli.catalog'" in listing.stderr
    assert b"import 'dbgrains.core" not in listing.stderr
    assert (
        CliRunner().invoke(application_for(["--help"]), "--help", prog_name="dbgrains").stdout
        == CliRunner().invoke(application_for([]), "--help", prog_name="dbgrains").stdout
    )
