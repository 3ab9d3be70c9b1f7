"""Rejects a call with a field that this member would ignore, and that a newer member declares.

The caller then treats it like a call with a new parameter (`rerouting`). A kind has a check only while a newer member
hosts another version of it.

A member's labels show at once that its code differs. Until its contract has arrived, it counts as declaring every
field. At worst, that moves a grain without need. The same applies to a parameter without a JSON schema, such as a union
of models: the fingerprint misses its fields, so no contract is fetched for them.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from dbgrains.core.activation.idempotency.keyed_run import KeyedRun
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.errors import MessageError, RequestError, UnknownMessageTypeError
from dbgrains.model.headers import OUTBOX_HEADER, RESENT_HEADER, RUN_HEADER
from dbgrains.model.topology import Member, is_older
from dbgrains.model.types import TypeGraph
from dbgrains.remote.link import LinkReply
lazy from dbgrains.actor.process import Headers, Sender
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.kind import ClusterKind
lazy from dbgrains.core.grains.method import CallMessage
lazy from dbgrains.extensions.versioning.protobuf_fields import fields_by_number
lazy from dbgrains.model.contract import ContractShape
lazy from dbgrains.model.new_fields import new_field_in, parameters_of

CODE_LABEL: Final = "dbgrains:code"
"""A hash of the fingerprints of all kinds that the member hosts."""

TYPES_LABEL: Final = "dbgrains:types:"
"""Followed by a kind that has a parameter without a JSON schema: a hash of the types in its contract."""

SERVICE: Final = "$newer"
"""The service to which a member with other code introduces itself. The request is `[kinds, labels]`."""

TIMEOUT_S: Final = 2.0

INTRODUCED_S: Final = 60.0
"""A member that is not listed by then has failed to join."""

_STORED_CALL_HEADERS: Final = frozenset({OUTBOX_HEADER, RUN_HEADER, RESENT_HEADER})
"""Jobs, the calls of runs, and one-way calls that were already accepted."""


class _Parameter(NamedTuple):
    """A parameter that may have gained a field."""

    position: int
    ours: TypeGraph
    theirs: TypeGraph | None
    """None if it is unknown."""


def code_labels(kinds: Iterable[ClusterKind]) -> dict[str, str]:
    """The labels by which members see that their contracts differ."""
    contracts = [kind.contract for kind in kinds if kind.contract is not None]
    labels = {CODE_LABEL: _hash_of(sorted(contract.fingerprint for contract in contracts))}
    for contract in contracts:
        if any(
            _lacks_schema(parameter.shape) for method in contract.schemas.methods for parameter in method.parameters
        ):
            labels[TYPES_LABEL + contract.kind] = _hash_of(contract.shape.types)
    return labels


def _hash_of(value: object) -> str:
    return blake2b(msgspec.json.encode(value), digest_size=8).hexdigest()


def _lacks_schema(shape: str) -> bool:
    """True if a shape has only the name of its type. `shape_of` writes a schema without spaces."""
    return shape.startswith('{"type": ')


class FieldChecks:
    """Gives a check to the hosted kinds of one incarnation that need one."""

    def __init__(self, node: Node, shape_on: Callable[[str, str], ContractShape | None]) -> None:
        """`shape_on` returns the fetched contract of a member for a kind."""
        self._node, self._shape_on = node, shape_on
        self._is_started = False
        self._introduced: dict[str, tuple[Member, asyncio.TimerHandle]] = {}
        """Members that have just joined, and may not be in the member list yet."""

    def start(self) -> None:
        if not self._node.is_client:
            self._is_started = True
            self._node.serve(SERVICE, self._expect)

    def stop(self) -> None:
        for _, expiry in self._introduced.values():
            expiry.cancel()

    async def introduce(self) -> None:
        """Notify the members with other code, which can get this member's calls before their provider lists it."""
        node, me = self._node, self._node.member

        async def notify(member: Member) -> None:
            with suppress(RequestError):
                await node.ask(member, SERVICE, [sorted(me.kinds), dict(me.labels)], TIMEOUT_S)

        others = (member for member in node.topology.members if CODE_LABEL in member.labels)
        if differing := [member for member in others if any(self._may_differ(member, kind) for kind in me.kinds)]:
            await asyncio.gather(*map(notify, differing))

    def _expect(self, request: object, asker_id: str | None) -> None:
        if asker_id is None:
            raise MessageError(f"member {self._node.member.id} takes introductions only from members")
        kinds, labels = msgspec.convert(request, tuple[frozenset[str], dict[str, str]])
        if asker_id not in self._introduced:
            expiry = asyncio.get_running_loop().call_later(INTRODUCED_S, self._forget, asker_id)
            self._introduced[asker_id] = Member(id=asker_id, address="", kinds=kinds, labels=labels), expiry
            self.update()

    def _forget(self, member_id: str) -> None:
        del self._introduced[member_id]
        self.update()

    def update(self) -> None:
        """Call this after the members or their contracts have changed."""
        node = self._node
        if not self._is_started:
            return
        for member_id in [known for known in self._introduced if node.topology.get(known) is not None]:
            self._introduced.pop(member_id)[1].cancel()
        members = (*node.topology.members, *(member for member, _ in self._introduced.values()))
        newer = [member for member in members if is_older(node.member.id, member.id)]
        for name, hosted in node.activator.kinds.items():
            if (ours := hosted.kind.contract) is not None:
                shapes = [self._shape_on(member.id, name) for member in newer if self._may_differ(member, name)]
                hosted.check_fields = _FieldCheck(ours, shapes) if shapes else None

    def _may_differ(self, member: Member, kind: str) -> bool:
        node = self._node
        ours, theirs = node.member.labels, member.labels
        if kind not in member.kinds:
            return False
        if CODE_LABEL not in theirs:  # release 0.11 has only the fingerprint
            return kind in node.fingerprints_of(member.id) and not node.has_same_contract(member.id, kind)
        if theirs.get(TYPES_LABEL + kind) != ours.get(TYPES_LABEL + kind):
            return True
        return theirs[CODE_LABEL] != ours[CODE_LABEL] and not node.has_same_contract(member.id, kind)


class _FieldCheck:
    def __init__(self, ours: GrainContract, newer: Sequence[ContractShape | None]) -> None:
        """None stands for a contract that is unknown."""
        self._ours, self._newer = ours, list(dict.fromkeys(newer))
        self._changed: dict[str, list[_Parameter]] = {}
        """By method. It is filled at the method's first call."""

    def __call__(self, call: CallMessage, sender: Sender, headers: Headers | None) -> UnknownMessageTypeError | None:
        """The error for the caller. A local caller has this member's class, and so no new field."""
        method = call.method
        is_remote = isinstance(sender.first_caller if isinstance(sender, KeyedRun) else sender, LinkReply)
        if not is_remote or not _STORED_CALL_HEADERS.isdisjoint(headers or ()):
            return None
        if method.name not in self._changed:
            self._changed[method.name] = list(self._changed_parameters(method.name))
        if not (changed := self._changed[method.name]):
            return None
        arguments = _arguments_of(call, changed[0].ours)
        for position, ours, theirs in changed:
            if position < len(arguments) and (field := new_field_in(arguments[position], ours, theirs)) is not None:
                return UnknownMessageTypeError(
                    f"{method.full_name}: argument {position + 1} has the field {field!r:.80}, which this member's "
                    "version lacks"
                )
        return None

    def _changed_parameters(self, method: str) -> Iterator[_Parameter]:
        our_parameters = parameters_of(self._ours.shape, method)
        for contract in self._newer:
            if contract is None:
                yield from (_Parameter(position, ours, None) for position, (_, ours) in enumerate(our_parameters))
                continue
            pairs = zip(our_parameters, parameters_of(contract, method), strict=False)
            for position, ((our_shape, ours), (their_shape, theirs)) in enumerate(pairs):
                if our_shape != their_shape or _lacks_schema(our_shape):
                    yield _Parameter(position, ours, theirs)


def _arguments_of(call: CallMessage, graph: TypeGraph) -> list[object]:
    """The arguments as plain data. Empty if they are invalid, which the turn reports. Protobuf needs its `graph`."""
    with suppress(Exception):
        payload = call.method.payload_of(call)
        if isinstance(call.method.arguments, TypedArguments):
            return msgspec.msgpack.decode(payload, type=list)
        return [fields_by_number(payload, graph.root, graph)]
    return []
