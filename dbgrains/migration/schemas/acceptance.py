"""Acceptance: the risks that an operator has declared as intended, with `--accept`."""

from collections.abc import Collection, Iterable
from typing import Final

from dbgrains.errors import ConfigError
from dbgrains.migration.schemas.risks import Risk
from dbgrains.migration.schemas.schema import Schema


class Acceptance:
    """A name in `risk_paths` accepts only that path. Any other, such as a kind's, accepts all paths inside it."""

    def __init__(self, names: Collection[str], risk_paths: Collection[str]) -> None:
        self._names = set(names)
        self._prefixes = tuple(name + step for name in self._names.difference(risk_paths) for step in (".", "["))

    def covers(self, risk: Risk) -> bool:
        return risk.path in self._names or self.covers_parent_of(risk.path)

    def covers_parent_of(self, path: str) -> bool:
        return path.startswith(self._prefixes)


NOTHING_ACCEPTED: Final = Acceptance((), ())


def check_accepted_names(names: Iterable[str], schemas: Iterable[Schema]) -> None:
    """Raise ConfigError for a name that is in none of these kinds or message classes."""
    owners = {subject.kind or subject.name for schema in schemas for subject in schema.layouts}
    for name in names:
        if not any(name == owner or name.startswith((f"{owner}.", f"{owner}[")) for owner in owners):
            raise ConfigError(f"--accept: got {name!r}; expected a name from a warning, such as account.credits")


def check_setting_names(names: Collection[str], schemas: Iterable[Schema]) -> None:
    known = {path for schema in schemas for path in schema.paths_with_defaults()} if names else set[str]()
    if unknown := sorted(set(names) - known):
        raise ConfigError(f"--accept-setting: {unknown[0]!r} has no default; expected a name such as account.credits")
