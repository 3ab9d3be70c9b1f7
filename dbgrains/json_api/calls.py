"""JsonCalls: calls of grains for processes that don't have their classes, such as `dbgrains call`.

A member that hosts the kind knows the types. It reads the arguments, calls the grain wherever that is active, and
writes the result; `json_api/method` has the form of both, and `host_service` takes the questions.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Final

import msgspec

from dbgrains.config import Action
from dbgrains.errors import ClusterStateError, NotHereError
from dbgrains.grains.streams import StreamReader
from dbgrains.json_api.host_service import HostService, ask_host
from dbgrains.serialization.plain import as_shown
from dbgrains.serialization.references import in_name_of

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import CoreCluster
    from dbgrains.json_api.method import JsonMethod

ITEMS_MAX: Final = 1_000


class CallWithJson(msgspec.Struct, frozen=True):
    """Call a method of a grain. The arguments are a JSON object with their names."""

    kind: str
    identity: str
    method: str
    arguments: bytes
    timeout_s: float


class JsonAnswer(msgspec.Struct, frozen=True):
    """The result as JSON. Of a stream it is a list of the items."""

    result: bytes
    is_cut: bool = False
    """True if the stream had more items than one answer takes."""


def install_json_calls(cluster: CoreCluster, service: HostService) -> None:
    service.handlers[CallWithJson] = Action.CALL, JsonCalls(cluster).call
    if cluster.remote is not None:
        for cls in (CallWithJson, JsonAnswer):
            cluster.remote.serializers.register(cls, f"dbgrains.{cls.__name__}")


class JsonCalls:
    """Calls the grains of the kinds that this member hosts."""

    def __init__(self, cluster: CoreCluster) -> None:
        self._cluster = cluster
        self._methods: dict[tuple[str, str], JsonMethod] = {}

    async def call(self, asked: CallWithJson) -> JsonAnswer:
        from dbgrains.json_api.large_values import read_call, write_answer  # imported now, because few programs need it

        cluster, method = self._cluster, self._method(asked.kind, asked.method)
        message = await read_call(method, asked.arguments, cluster)
        if not method.method.is_stream:
            reply = await cluster.request(asked.identity, asked.kind, message, asked.timeout_s)
            return JsonAnswer(await write_answer(method, as_shown(in_name_of, cluster, method.method.value, reply)))
        items: list[bytes] = []
        stream = StreamReader(cluster, method.method, asked.identity, message, asked.timeout_s).for_web()
        async with aclosing(stream):
            async for item in stream:
                if len(items) == ITEMS_MAX:
                    return JsonAnswer(_listed(items), is_cut=True)
                items.append(await write_answer(method, item))
        return JsonAnswer(_listed(items))

    def _method(self, kind: str, name: str) -> JsonMethod:
        found = self._methods.get((kind, name))
        if found is not None:
            return found
        hosted = self._cluster.kinds.get(kind)
        if hosted is None:
            raise NotHereError(f"member {self._cluster.member_id} does not host kind {kind!r:.80}")
        if hosted.contract is None:
            raise ClusterStateError(f"kind {kind!r} has no typed methods: its actor takes messages of its own")
        method = hosted.contract.methods.get(name)
        if method is None:
            names = ", ".join(sorted(hosted.contract.methods)) or "none"
            raise ClusterStateError(f"kind {kind!r} has no method {name!r:.80}; it has {names}")
        from dbgrains.json_api.method import json_method

        found = self._methods[kind, name] = json_method(method)
        return found


async def call_with_json(cluster: CoreCluster, asked: CallWithJson) -> JsonAnswer:
    """Let a member that hosts the kind call the grain. `cluster` needs none of its classes."""
    return await ask_host(cluster, asked, JsonAnswer, asked.timeout_s)


def _listed(items: list[bytes]) -> bytes:
    return b"[" + b",".join(items) + b"]"
