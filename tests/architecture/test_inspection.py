"""Only the modules that docs/design/private-apis.md lists may read frames, bytecode, closures or the heap."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "dbgrains"

MODULES_MAX = 20

INSPECTION = re.compile(
    r"""\b(
        _getframe | _current_frames | currentframe | inspect\.stack | walk_stack | walk_tb | extract_stack | setprofile
        | f_(back|code|lasti|locals|globals) | tb_(frame|lasti) | (cr|gi|ag)_(frame|code|await|yieldfrom)
        | __code__ | __closure__ | co_(code|exceptiontable|positions) | getclosurevars | getsource | (import|from)\ dis
        | get_referents | get_referrers | pythonapi
    )\b(?!`)""",  # prose has its names in backticks
    re.VERBOSE,
)


def test_inspecting_modules_are_listed():
    page = (ROOT / "docs/design/private-apis.md").read_text(encoding="utf-8")
    section = page.partition("\n## Inspection\n")[2].partition("\n## ")[0]
    first_cells = re.findall(r"^\|(.*?)\|", section, re.MULTILINE)

    inspecting = {
        path.relative_to(PACKAGE).with_suffix("").as_posix()
        for path in PACKAGE.rglob("*.py")
        if INSPECTION.search(path.read_text(encoding="utf-8"))
    }

    assert inspecting == set(re.findall(r"`(.+?)`", "".join(first_cells)))
    assert len(inspecting) <= MODULES_MAX
