"""Publish README.md, the other top-level pages, examples/ and deploy/, and adapt links to their paths on the site."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
DIRECTORIES = (ROOT / "examples", ROOT / "deploy")
SOURCES = {".py", ".proto", ".go", ".html", ".ini", ".yaml", ".yml", ".json", ".conf", ".hcl", ".toml", "Dockerfile"}
"""The suffixes or names of the files that are published as a page with one code block."""

CODE_OR_LINK = re.compile(r"^```.*?^```|\[(?P<text>[^][]*)\]\((?P<path>[^)\s:#]+)(?P<anchor>#[^)\s]*)?\)", re.M | re.S)

published: dict[Path, str] = {}
"""The site path of each published file and directory outside docs/."""


def on_files(files: Files, config: MkDocsConfig) -> None:
    published.clear()
    published.update({page: page.name for page in ROOT.glob("*.md")} | {ROOT / "README.md": "index.md"})
    published[ROOT / "benchmarks/README.md"] = "benchmarks/README.md"
    for directory in DIRECTORIES:
        published.update(_walk(directory))
    for uri, path in {uri: path for path, uri in published.items()}.items():  # a directory replaces its README
        files.append(File.generated(config, uri, content=_content(path)))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Rewrite links that are relative to the repository. A link to an unpublished source file becomes plain text."""
    uri = page.file.src_uri
    directory = ((ROOT if uri in published.values() else DOCS) / uri).parent

    def rewritten(link: re.Match[str]) -> str:
        if link["path"] is None:
            return link[0]
        target = (directory / link["path"]).resolve()
        if target.is_relative_to(DOCS):
            target_uri = (target / "README.md" if target.is_dir() else target).relative_to(DOCS).as_posix()
        elif target in published:
            target_uri = published[target]
        else:
            return link["text"] if target.exists() else link[0]  # mkdocs reports the broken link
        return f"[{link['text']}]({os.path.relpath(target_uri, Path(uri).parent)}{link['anchor'] or ''})"

    return CODE_OR_LINK.sub(rewritten, markdown)


def _walk(directory: Path) -> Iterator[tuple[Path, str]]:
    for path in sorted(directory.iterdir()):
        uri = path.relative_to(ROOT).as_posix()
        if path.name.startswith((".", "__")):
            continue
        if path.is_dir():
            yield from _walk(path)
        elif path.suffix in (".md", ".png"):
            yield path, uri
        elif (path.suffix or path.name) in SOURCES:
            yield path, f"{uri}.md"
    yield directory, f"{directory.relative_to(ROOT).as_posix()}/README.md"


def _content(path: Path) -> str | bytes:
    name = path.relative_to(ROOT).as_posix()
    if path.is_dir():
        readme = path / "README.md"
        text = readme.read_text(encoding="utf-8") if readme.exists() else f"# {name}/\n"
        entries = [entry.name for entry in published if entry.parent == path and entry != readme]
        return f"{text}\n## Files\n\n" + "".join(f"- [`{entry}`]({entry})\n" for entry in entries)
    if path.suffix in (".md", ".png"):
        return path.read_bytes()
    header = "---\nsearch: {exclude: true}\nhide: [toc]\n---\n"
    language = path.suffix[1:] or path.name.lower()
    return f"{header}# {name}\n\n````{language}\n{path.read_text(encoding='utf-8')}\n````\n"
