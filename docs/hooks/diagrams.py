"""Render Mermaid diagrams with a copy of mermaid.js that the site serves itself.

`make site` runs this file to fetch the script with npm. Without the script, diagrams are shown as source code.
"""

import hashlib
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.plugins import get_plugin_logger
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url
from pymdownx.superfences import fence_code_format

VERSION = "11.17.2"
SHA256 = "581ed7d74bd9048d0e3a91363927d72ef22942d7722546b27f7cc29e35390eb8"
"""The checksum of dist/mermaid.min.js in the npm package."""

SCRIPT = Path(__file__).parents[2] / ".cache" / f"mermaid-{VERSION}.min.js"
URI = f"assets/javascripts/{SCRIPT.name}"


def on_config(config: MkDocsConfig) -> None:
    # The theme loads mermaid.js from a CDN if a page has the class `mermaid` and lacks the script.
    if SCRIPT.exists():
        fence = {"name": "mermaid", "class": "mermaid", "format": fence_code_format}
        config.mdx_configs["pymdownx.superfences"] = {"custom_fences": [fence]}
    else:
        get_plugin_logger("diagrams").info("mermaid.js is missing, so diagrams stay text. `make site` fetches it.")


def on_files(files: Files, config: MkDocsConfig) -> None:
    if SCRIPT.exists():
        files.append(File.generated(config, URI, abs_src_path=str(SCRIPT)))


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Load the script, which is several megabytes, only on pages that have a diagram."""
    if '<pre class="mermaid">' not in html:
        return html
    return html + "".join(f'<script src="{get_relative_url(uri, page.url)}"></script>' for uri in (URI, "diagrams.js"))


def fetch() -> None:
    """Download the script into .cache/. A failed download is only reported; a wrong checksum fails the build."""
    with tempfile.TemporaryDirectory() as directory:
        try:
            subprocess.run(["npm", "pack", "--silent", f"mermaid@{VERSION}"], cwd=directory, check=True, timeout=120)
        except (OSError, subprocess.SubprocessError) as error:
            sys.stderr.write(f"Cannot fetch mermaid.js with npm: {error}\n")
            return
        with tarfile.open(Path(directory, f"mermaid-{VERSION}.tgz")) as package:
            script = package.extractfile("package/dist/mermaid.min.js").read()
    if hashlib.sha256(script).hexdigest() != SHA256:
        sys.exit(f"mermaid {VERSION} from npm does not have the expected checksum")
    SCRIPT.parent.mkdir(exist_ok=True)
    SCRIPT.write_bytes(script)


if __name__ == "__main__" and not SCRIPT.exists():
    fetch()
