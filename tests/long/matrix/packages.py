"""The packages, installed as users do: python -m tests.long.matrix.packages (or: make packages)

A wheel, a source package and a git URL are made of the last commit. Each is installed into a new virtualenv, and runs
the first program of README.md in an empty folder, which must print what README.md says.
"""

import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[3]
README = ROOT / "README.md"
PROGRAM_TIMEOUT_S = 120


def main(packages: Path | None = None) -> int:
    """Try the packages in a folder, or new ones. Return the exit code."""
    program, output = first_program()
    failed = 0
    with tempfile.TemporaryDirectory(prefix="dbgrains-packages-") as folder:
        checkout = Path(folder) / "checkout"
        _run("git", "clone", "--quiet", str(ROOT), str(checkout))
        packages = packages or build(checkout, Path(folder) / "packages")
        python = _virtualenv(Path(folder) / "venv")
        for source, requirement in _sources(checkout, packages).items():
            started = time.monotonic()
            pip = (str(python), "-m", "pip", "--quiet")
            _run(*pip, "uninstall", "--yes", "dbgrains")  # its dependencies may stay
            _run(*pip, "install", requirement)
            printed = _output_of(program, python, Path(folder))
            good = printed == output
            failed += not good
            result = "runs" if good else f"FAILED, it printed:\n{printed}"
            print(f"{source}: the first program {result} ({time.monotonic() - started:.0f} s)", flush=True)
    print(f"{failed} failed" if failed else "all packages work")
    return 1 if failed else 0


def titled_files(path: Path) -> dict[str, str]:
    """The Python and INI files that a page shows, by name."""
    page = path.read_text(encoding="utf-8")
    return dict(re.findall(r'```(?:python|ini) title="(.*?)"\n(.*?)```', page, flags=re.DOTALL))


def first_program() -> tuple[str, str]:
    """The first file that README.md runs with `python`, and its output."""
    [(name, output), *_] = re.findall(r"\$ python (\w+\.py).*\n([^$`]*)", README.read_text(encoding="utf-8"))
    return titled_files(README)[name], output


def build(checkout: Path, folder: Path) -> Path:
    """Make the wheel and the source package of a checkout, byte for byte the same each time; the folder."""
    moment = subprocess.run(
        ["git", "log", "-1", "--format=%ct"], cwd=checkout, capture_output=True, text=True, check=True
    ).stdout.strip()
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "--directory", str(folder)],
        cwd=checkout, env={**os.environ, "SOURCE_DATE_EPOCH": moment}, stdout=subprocess.DEVNULL, check=True,
    )  # fmt: skip
    return folder


def _virtualenv(home: Path) -> Path:
    """The interpreter of a new virtualenv."""
    _run(sys.executable, "-m", "venv", str(home))
    made = home / "bin" / "python"
    _run(str(made), "-m", "pip", "install", "--quiet", "--upgrade", "pip")
    return made


def _sources(checkout: Path, packages: Path) -> dict[str, str]:
    """The pip requirement of each installation source, by name."""
    [wheel], [source] = packages.glob("*.whl"), packages.glob("*.tar.gz")
    return {
        "wheel": f"dbgrains[hiredis] @ {wheel.resolve().as_uri()}",
        "source package": f"dbgrains[hiredis] @ {source.resolve().as_uri()}",
        "git URL": f"dbgrains[hiredis] @ git+{checkout.as_uri()}",
    }


def _output_of(program: str, python: Path, folder: Path) -> str:
    """The program's stdout and stderr."""
    with tempfile.TemporaryDirectory(dir=folder) as empty:
        file = Path(empty) / "program.py"
        file.write_text(program, encoding="utf-8")
        done = subprocess.run(
            [str(python), str(file)],
            cwd=empty, env={}, text=True, timeout=PROGRAM_TIMEOUT_S, check=False,  # no PYTHONPATH
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
    return done.stdout


def _run(*command: str) -> None:
    subprocess.run(command, check=True)


if __name__ == "__main__":
    sys.exit(main())
