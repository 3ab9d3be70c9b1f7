"""Run luacheck on the Lua scripts, for `make lint`.

A script uses the locals of the files that it includes, so luacheck must see it expanded, as Redis does. Warnings are
mapped back to their source files.
"""

import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from dbgrains.backends.redis.client.script import _INCLUDE
from tests.architecture.source import ROOT

UNUSED_LOCAL = "(W211)"


class Line(NamedTuple):
    path: Path
    number: int
    text: str


def expand(path: Path) -> Iterator[Line]:
    for number, text in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        if include := _INCLUDE.match(text):
            yield from expand((path.parent / include[1]).resolve())
        else:
            yield Line(path, number, text)


def luacheck(scripts: dict[str, list[Line]]) -> Iterator[tuple[Line, str]]:
    """Check expanded scripts, keyed by relative path. Yield each warning with its source line."""
    with TemporaryDirectory() as directory:
        shutil.copy(ROOT / ".luacheckrc", directory)
        for name, lines in scripts.items():
            path = Path(directory, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("\n".join(line.text for line in lines), encoding="utf-8")
        command = ["luacheck", "--formatter=plain", "--codes", *scripts]
        result = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True)
    warnings = re.findall(r"^(.+?):(\d+):\d+: (.*)$", result.stdout, re.MULTILINE)
    if not warnings:
        result.check_returncode()
    for name, number, message in warnings:
        # A line number inside a message refers to the expanded script.
        yield scripts[name][int(number) - 1], re.sub(r" on line \d+", "", message)


def problems(root: Path) -> list[str]:
    """Return the warnings for a checkout. A local of an included file is unused only if no script uses it."""
    paths = [path for directory in ("dbgrains", "benchmarks") for path in (root / directory).rglob("[!_]*.lua")]
    scripts = {str(path.relative_to(root)): list(expand(path)) for path in paths}
    copies = Counter(line for lines in scripts.values() for line in lines)
    return [
        f"{line.path.relative_to(root)}:{line.number}: {message}"
        for (line, message), count in sorted(Counter(luacheck(scripts)).items())
        if not message.startswith(UNUSED_LOCAL) or count == copies[line]
    ]


if __name__ == "__main__":
    if not shutil.which("luacheck"):
        sys.stderr.write("SKIPPED: luacheck is not installed: apt-get install lua-check, or brew install luacheck\n")
    elif found := problems(ROOT):
        sys.exit("\n".join(found))
