"""Generates the pages and the chart from benchmarks/results.json: `python -m benchmarks.harness.publish`."""

from pathlib import Path
from typing import Final

from benchmarks.harness import chart, page, results
from benchmarks.harness.catalog import ROOT

MANUAL_PAGE: Final = Path("docs/reference/benchmarks.md")
DETAILS_PAGE: Final = Path("benchmarks/README.md")
CHART: Final = Path("docs/images/benchmarks")


def generated_files() -> dict[Path, str]:
    """The text that each file must have."""
    runs = results.read()
    return {
        ROOT / MANUAL_PAGE: page.manual_page(runs),
        ROOT / DETAILS_PAGE: page.details_page(runs, (ROOT / DETAILS_PAGE).read_text(encoding="utf-8")),
        **{ROOT / CHART / f"{name}.svg": image for name, image in chart.draw(runs).items()},
    }


def publish() -> None:
    for path, text in generated_files().items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    publish()
