"""Turn a link from a public name to its source file into a link to its entry in the API reference.

In a checkout, [`SavedValue.save`](../../dbgrains/state/saved_value.py) leads to the file with the docstring.
"""

import re
from functools import cache
from pathlib import Path

import yaml

API = Path(__file__).parents[1] / "api.yml"

LINK = re.compile(r"\[`@?(?P<name>[\w.]+)`\]\((?P<path>(?:\.\./)*dbgrains/[\w/]+\.py)\)")


def on_page_markdown(markdown: str, **_: object) -> str:
    def rewritten(link: re.Match[str]) -> str:
        entry = entry_of(link["name"])
        return link[0] if entry is None else f"{link[0].partition('](')[0]}][dbgrains.{entry}]"

    return LINK.sub(rewritten, markdown)


def entry_of(name: str) -> str | None:
    """The entry of a name such as `State`, `gateway` or `workflow.step`. None if it has none, or several."""
    name = re.sub(r"^workflow\.", "WorkflowFunctions.", name.removeprefix("dbgrains."))
    name = "run.run" if name == "run" else name  # the function has the name of its module
    found = [name] if name in _entries() else [one for one in _entries() if one.endswith(f".{name}")]
    return found[0] if len(found) == 1 else None


@cache
def _entries() -> frozenset[str]:
    pages = yaml.safe_load(API.read_text(encoding="utf-8")).values()
    names = [one for page in pages for section in page["sections"].values() for one in section.items()]
    members = (f"{name}.{member}" for name, listed in names for member in listed if member != "__init__")
    return frozenset({*dict(names), *members})
