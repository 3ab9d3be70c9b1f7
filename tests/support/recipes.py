"""The grains of docs/guides/recipes.md, defined once for all tests."""

from tests.architecture.pages import definitions
from tests.architecture.source import ROOT

recipes = definitions(ROOT / "docs" / "guides" / "recipes.md")
