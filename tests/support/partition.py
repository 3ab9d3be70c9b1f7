"""Reads the directory of a partition lookup."""

from dbgrains import PartitionIdentityLookup


def directory_entries(lookup: PartitionIdentityLookup) -> list[tuple[str, str, str]]:
    """The kind, identity and member id of each valid entry in this member's partition."""
    if lookup._member is None:
        return []
    directory = lookup._member.directory
    keys = {(kind, name) for layer in directory._layers for kind, entries in layer.by_kind.items() for name in entries}
    return [(*key, entry.member_id) for key in sorted(keys) if (entry := directory._get(*key)) is not None]
