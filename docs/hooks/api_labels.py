"""A griffe extension that labels each entry of the API reference as core or advanced."""

from pathlib import Path

import griffe
import yaml

API = Path(__file__).parents[1] / "api.yml"


def labels() -> dict[str, str]:
    """The label of each name in docs/api.yml."""
    pages = yaml.safe_load(API.read_text(encoding="utf-8"))
    found = {name: "advanced" for page in pages.values() for names in page["sections"].values() for name in names}
    core = [name for names in pages["essentials"]["summaries"].values() for name in names]
    return found | dict.fromkeys([*core, *pages["essentials"]["reached"]], "core")


class ApiLabels(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        if pkg.name == "dbgrains":
            for name, label in labels().items():
                pkg[name].labels.add(label)
