"""The identities that applications pass. Inside dbgrains, an identity is always a string."""

from typing import cast
from uuid import UUID

from dbgrains.model.identity import exact_name

type Identity = str | int | UUID
"""The ID of a grain. `7` and `"7"` name the same grain."""


def identity_text(identity: Identity) -> str:
    """Convert an identity to an exact `str`. Other values, such as a bool, are returned for `check_name` to reject."""
    if isinstance(identity, str):
        return exact_name("identity", identity)
    return str(identity) if type(identity) is int or isinstance(identity, UUID) else cast("str", identity)
