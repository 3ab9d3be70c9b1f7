"""Static checks of the Lua scripts.

The conformance and integration tests check on real servers that scripts create no globals, do not write if they are
read-only, and access no key of another slot.
"""

import hashlib
import re
from pathlib import Path

import pytest

from dbgrains.backends.redis.client.script import Script, load_scripts

PACKAGE = Path(__file__).parents[4] / "dbgrains"
FOLDERS = [PACKAGE / "backends/redis/lua/identity", PACKAGE / "backends/redis/lua/membership"]
SCRIPTS = [script for folder in FOLDERS for script in load_scripts(folder).values()]


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name)
def test_no_default_lua_number_formatting(script: Script):
    """In Redis's Lua, tostring(1.8e15) is '1.8e+15'."""
    assert "tostring" not in script.text


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name)
def test_scripts_never_construct_keys(script: Script):
    named = re.findall(r"redis\.p?call\('(?:H|S(?!C)|DEL|EXISTS)\w*', ([^,)]+)", script.text)

    assert named or script.name == "probe"
    assert [key for key in named if ".." in key or key.startswith(("'", "ARGV"))] == []


def test_read_only_scripts_are_flagged():
    reading = {script.name for script in SCRIPTS if script.reads_only}

    assert reading == {
        "entry",
        "expired",
        "find",
        "list",
        "lookup",
        "not_indexed",
        "probe",
        "read",
        "renewals",
        "scan",
        "values",
        "walk",
    }


def test_script_is_complete_and_named_by_hash():
    scripts = load_scripts(FOLDERS[0])

    assert "@include" not in "".join(script.text for script in scripts.values())
    assert all(not name.startswith("_") for name in scripts)
    assert all(script.sha == hashlib.sha1(script.text.encode()).hexdigest() for script in scripts.values())


def test_scripts_declare_first_emptied_key():
    declared = {script.name: script.empties_from for script in SCRIPTS if script.empties_from}

    assert declared == {
        "add_to_indexes": 2,
        "forget": 2,
        "write": 3,
        "write_batch": 3,
        "write_several": 2,
        "write_when_full": 3,
    }


@pytest.mark.parametrize("line", ["-- @read_only", "-- @empties_keys_from KEYS[3]", "  --@include other.lua"])
def test_misspelt_directive_is_rejected(tmp_path, line):
    (tmp_path / "typo.lua").write_text(f"-- A script.\n{line}\nreturn 1")

    with pytest.raises(ValueError, match=r"typo\.lua: got the directive"):
        load_scripts(tmp_path)
