"""Protobuf encoding of the messages of the lookups without a database."""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from dbgrains.errors import SerializationError
from dbgrains.lookups.handover.rules import CHUNK_COUNT_MAX, ChunkHeader
from dbgrains.model.topology import ViewTag
from dbgrains.wire.lookup_pb2 import Chunk, Identities
from dbgrains.wire.lookup_pb2 import ViewTag as WireTag

SERVICE: Final = "@lookup"
"""The service name under which the lookups of different members call each other."""

RPC_TIMEOUT_S: Final = 1.0


class HeldIdentity(NamedTuple):
    """An identity and the fencing token of its activation, or 0 if it has none."""

    kind: str
    identity: str
    token: int = 0


def identities_to_wire(rows: Iterable[HeldIdentity]) -> Identities:
    """Encode identities in columns, sending each kind name once."""
    kinds: dict[str, int] = {}
    kind_rows, names, tokens = [], [], []
    for kind, identity, token in rows:
        kind_rows.append(kinds.setdefault(kind, len(kinds)))
        names.append(identity)
        tokens.append(token)
    return Identities(kinds=list(kinds), kind_rows=kind_rows, names=names, tokens=tokens)


def identities_from_wire(wire: Identities) -> Sequence[HeldIdentity]:
    """Decode identities.

    Raises SerializationError if the columns are inconsistent, or so long that processing them would block the event
    loop.
    """
    longest = max(len(wire.kinds), len(wire.kind_rows), len(wire.names), len(wire.tokens))
    if longest > CHUNK_COUNT_MAX:
        raise SerializationError(
            f"a message of the identity lookup names {longest} identities; the limit is {CHUNK_COUNT_MAX}"
        )
    kinds = list(wire.kinds)
    try:
        return [
            HeldIdentity(kinds[row], name, token)
            for row, name, token in zip(wire.kind_rows, wire.names, wire.tokens, strict=True)
        ]
    except IndexError, ValueError:
        raise SerializationError(
            f"a message of the identity lookup is malformed: {len(wire.kind_rows)} kinds, {len(wire.names)} names, "
            f"{len(wire.tokens)} tokens; rows name up to {max(wire.kind_rows, default=0)} of {len(kinds)} kinds"
        ) from None


def tag_to_wire(tag: ViewTag) -> WireTag:
    return WireTag(number=tag.number, hash=tag.hash)


def tag_from_wire(wire: WireTag) -> ViewTag:
    return ViewTag(wire.number, wire.hash)


def chunk_to_wire(header: ChunkHeader, rows: Iterable[HeldIdentity]) -> Chunk:
    return Chunk(
        view=tag_to_wire(header.view),
        member_id=header.source,
        session=header.session,
        number=header.number,
        last=header.last,
        since=None if header.since is None else tag_to_wire(header.since),
        held=identities_to_wire(rows),
    )


def header_from_wire(wire: Chunk) -> ChunkHeader:
    return ChunkHeader(
        view=tag_from_wire(wire.view),
        source=wire.member_id,
        session=wire.session,
        number=wire.number,
        last=wire.last,
        since=tag_from_wire(wire.since) if wire.HasField("since") else None,
    )
