"""The release of dbgrains that each member runs, for behavior that must wait until a rolling upgrade has ended.

The handshake rejects members before the previous release. Members of the previous release ignore fields that they do
not know, so check `all_run` before you store or send something that they would misread.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from dbgrains.model.topology import Member
from dbgrains.version import __version__, major_and_minor

RELEASE_LABEL: Final = "dbgrains:release"
"""The member's version of dbgrains."""

RELEASE_LABELS: Final = {RELEASE_LABEL: __version__}
"""The labels that every member advertises."""

_release_of: Final = lru_cache(maxsize=64)(major_and_minor)


def all_run(members: Iterable[Member], release: tuple[int, int]) -> bool:
    """True if each member runs this release or a later one, such as `all_run(topology.hosting(kind), (0, 10))`."""
    return all(_release_of(member.labels.get(RELEASE_LABEL, "")) >= release for member in members)
