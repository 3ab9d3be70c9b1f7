"""luacheck's warnings for scripts that include other files."""

import shutil

import pytest

from tests.architecture.luacheck import problems


@pytest.mark.skipif(not shutil.which("luacheck"), reason="luacheck is not installed: apt-get install lua-check")
def test_warnings_name_their_source_lines(tmp_path):
    package = tmp_path / "dbgrains"
    package.mkdir()
    (package / "_shared.lua").write_text("local used_once = KEYS[1]\nlocal unused = KEYS[2]\n")
    (package / "good.lua").write_text("-- @include _shared.lua\nreturn used_once\n")
    (package / "typo.lua").write_text("-- @include _shared.lua\nreturn used_onec\n")

    assert problems(tmp_path) == [
        "dbgrains/_shared.lua:2: (W211) unused variable 'unused'",
        "dbgrains/typo.lua:2: (W113) accessing undefined variable 'used_onec'",
    ]
