"""Check the Python of documentation pages with pyright, in the standard mode that a reader's editor uses.

Usage: python -m tests.architecture.page_types [PAGE...]. The default is README.md and the whole manual.
"""

import json
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.architecture.pages import compile_protos, examples, without_own_imports
from tests.architecture.source import ROOT

MANUAL = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
CONFIG = {"extraPaths": [str(ROOT)], "pythonVersion": "3.15", "typeCheckingMode": "standard"}


def as_one_file(page: Path) -> str:
    """The page's Python, with each line at its line number in the page."""
    source = ""
    for block in examples(page):
        source += "\n" * (block.line - source.count("\n")) + block.text
    return without_own_imports(source, page)


def type_errors(pages: list[Path]) -> list[str]:
    """What one run of pyright reports for `pages`, each as `page:line: message`."""
    with TemporaryDirectory() as temporary:
        project = Path(temporary).resolve()
        (project / "pyrightconfig.json").write_text(json.dumps(CONFIG), encoding="utf-8")
        page_of = {project / str(number) / "page.py": page for number, page in enumerate(pages)}
        for file, page in page_of.items():
            file.parent.mkdir()
            file.write_text(as_one_file(page), encoding="utf-8")
            compile_protos(page, file.parent)
        command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]
        done = subprocess.run([*command, *page_of], cwd=project, capture_output=True, text=True, check=False)

    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert report["summary"]["filesAnalyzed"] == len(pages), done.stdout + done.stderr
    return [
        f"{page_of[Path(found['file'])]}:{found['range']['start']['line'] + 1}: {found['message']}"
        for found in report["generalDiagnostics"]
    ]


if __name__ == "__main__":
    errors = type_errors([Path(name) for name in sys.argv[1:]] or MANUAL)
    sys.exit("\n".join(errors) or 0)
