"""Pages of the website that are made from other files: the first one, and the reference of all public names."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parent.parent


def on_files(files: Files, config: Any) -> Files:
    """Add the pages. Called by mkdocs."""
    files.append(File.generated(config, "index.md", content=home()))
    files.append(File.generated(config, "reference.md", content=reference()))
    return files


def home() -> str:
    """README.md, whose links begin in another folder."""
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    text = re.sub(r"\]\(docs/", "](", text)
    return _without_links_outside(text)


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Change the text of a page. Called by mkdocs."""
    return _without_links_outside(markdown)


def _without_links_outside(text: str) -> str:
    """Replace links to files that the website does not have by their names."""
    outside = "examples/|deploy/|ARCHITECTURE|CONTRIBUTING|CHANGELOG|SECURITY"
    return re.sub(rf"\[([^]]*)\]\((?:\.\./)?((?:{outside})[^)]*)\)", r"\1 (`\2`)", text)


def reference() -> str:
    """A page with everything that `dbgrains` exports."""
    stub = (ROOT / "dbgrains" / "__init__.pyi").read_text(encoding="utf-8")
    names = re.findall(r" as (\w+)$", stub, re.MULTILINE)
    inherited = "    options: {inherited_members: true}\n"
    options = dict.fromkeys(("Cluster", "Grain", "GrainContext"), inherited)  # most members are those of the core
    parts = [f"::: dbgrains.{n}\n{options.get(n, '')}" for n in sorted(names, key=str.lower) if n != "__version__"]
    parts.append(f"::: dbgrains.api.grain.GrainCluster\n{inherited}")  # the type of `context.cluster`
    return "# Reference\n\nAll names that `dbgrains` exports.\n\n" + "\n".join(parts)
