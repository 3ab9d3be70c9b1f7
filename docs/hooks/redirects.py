"""Keep the addresses of moved pages working, with a page that forwards the browser."""

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.utils import get_relative_url

MOVED = {"UPGRADING-ARCHIVE.html": "reference/older-upgrades.html", "reference/api/older.html": "UPGRADING.html"}
"""The new address of each old one."""

PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>This page has moved</title>
<script>location.replace("{url}" + location.hash)</script>
<noscript><meta http-equiv="refresh" content="0; url={url}"></noscript>
<a href="{url}">This page has moved.</a>
</html>
"""


def on_files(files: Files, config: MkDocsConfig) -> None:
    for old, new in MOVED.items():
        files.append(File.generated(config, old, content=PAGE.format(url=get_relative_url(new, old))))
