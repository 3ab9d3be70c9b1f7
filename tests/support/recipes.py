"""The grains of docs/guides/recipes.md and workflow-recipes.md, defined once for all tests."""

from functools import cache

from tests.architecture.pages import definitions
from tests.architecture.source import ROOT

recipes = definitions(ROOT / "docs" / "guides" / "recipes.md")


@cache
def workflow_recipes():
    """Defined on first use, because the page imports Pydantic AI, which is slow."""
    return definitions(ROOT / "docs" / "guides" / "workflow-recipes.md")
