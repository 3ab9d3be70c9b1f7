"""Rank the search results by their section of the manual, so that a guide comes before the reference and the design."""

from mkdocs.structure.pages import Page

RANKS: dict[tuple[str, ...], dict[str, object]] = {
    ("CHANGELOG.md", "UPGRADING.md", "reference/older-upgrades.md", "tests/"): {"exclude": True},
    ("guides/",): {"boost": 2},
    ("design/", "ARCHITECTURE.md", "CONTRIBUTING.md", "benchmarks/", "reference/api/"): {"boost": 0.2},
}
"""Search settings by the start of a page's path. Release notes are excluded, because they describe older behavior."""

KEYWORDS = {"guides/retries.md": ["retry"], "operations/backup.md": ["delete"]}
"""The search matches only the start of a word, so it does not find the heading "Deleting a grain" by "delete"."""


def on_page_markdown(markdown: str, page: Page, **_: object) -> None:
    if keywords := KEYWORDS.get(page.file.src_uri):
        page.meta["tags"] = keywords
    for starts, settings in RANKS.items():
        if page.file.src_uri.startswith(starts):
            page.meta["search"] = settings
