"""JSON calls from processes that do not have the grain classes, such as `dbgrains call`.

A member that hosts the kind has the types. It receives the request through the `host_service`, decodes the arguments,
calls the grain wherever it is active, and encodes the result. `json_api/method` defines the JSON formats.
"""

from collections.abc import Iterator
from contextlib import aclosing
from typing import Final

import msgspec

from dbgrains.core.cluster.service import register_service_messages, serves
from dbgrains.core.cluster.slots import RUN_STARTER
from dbgrains.core.grains.streams import StreamReader
from dbgrains.errors import ClusterStateError, NotHereError
from dbgrains.json_api.host_service import HostService, ask_host
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.reach import Call
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.json_api.method import JsonMethod, json_method

ITEMS_MAX: Final = 1_000


class CallWithJson(msgspec.Struct, frozen=True):
    """A request to call a grain method. `arguments` is a JSON object keyed by parameter name."""

    kind: str
    identity: str
    method: str
    arguments: bytes
    timeout_s: float

    def __dbgrains_reaches__(self) -> Iterator[Call]:
        yield Call(ClusterIdentity(self.kind, self.identity), self.method, None)


class JsonAnswer(msgspec.Struct, frozen=True):
    """The result as JSON. For a stream it is a list of the items, and for a workflow the id of its run."""

    result: bytes
    is_cut: bool = False
    """True if the stream was truncated at `ITEMS_MAX` items."""


def install_json_calls(cluster: CoreCluster, service: HostService) -> None:
    service.add(JsonCalls(cluster))
    register_service_messages(cluster.remote, JsonCalls, "dbgrains.")


class JsonCalls:
    """Serves `CallWithJson` for the kinds that this member hosts."""

    def __init__(self, cluster: CoreCluster) -> None:
        self._cluster = cluster
        self._methods: dict[tuple[str, str], JsonMethod] = {}

    @serves(None)
    async def call(self, request: CallWithJson) -> JsonAnswer:
        from dbgrains.json_api.large_values import (  # lazily: few applications need it
            read_call,
            write_reply,
            write_response,
        )

        cluster = self._cluster
        method = self._method(request.kind, request.method)
        message = await read_call(method, request.arguments, cluster)
        if request.method in self._contract(request.kind).workflows:
            run_id = await RUN_STARTER.require(cluster).start_run(
                request.identity, message, key=cluster.system.draw_ulid(), timeout_s=request.timeout_s, headers=None
            )
            return JsonAnswer(msgspec.json.encode(run_id))
        if not method.method.is_stream:
            reply = await cluster.request(request.identity, request.kind, message, request.timeout_s)
            return JsonAnswer(await write_reply(method, reply, cluster))
        items: list[bytes] = []
        stream = StreamReader(cluster, method.method, request.identity, message, request.timeout_s).for_web()
        async with aclosing(stream):
            async for item in stream:
                if len(items) == ITEMS_MAX:
                    return JsonAnswer(_listed(items), is_cut=True)
                items.append(await write_response(method, item))
        return JsonAnswer(_listed(items))

    def _contract(self, kind: str) -> GrainContract:
        hosted = self._cluster.kinds.get(kind)
        if hosted is None:
            raise NotHereError(f"member {self._cluster.member_id} does not host kind {kind!r:.80}")
        if hosted.contract is None:
            raise ClusterStateError(f"kind {kind!r} has no typed methods: it is an actor that receives plain messages")
        return hosted.contract

    def _method(self, kind: str, name: str) -> JsonMethod:
        found = self._methods.get((kind, name))
        if found is not None:
            return found
        contract = self._contract(kind)
        methods = {**contract.methods, **contract.workflows}
        method = methods.get(name)
        if method is None:
            names = ", ".join(sorted(methods)) or "none"
            raise ClusterStateError(f"kind {kind!r} has no method {name!r:.80}; it has {names}")
        found = self._methods[kind, name] = json_method(method)
        return found


async def call_with_json(cluster: CoreCluster, request: CallWithJson) -> JsonAnswer:
    """Have a member that hosts the kind call the grain. This process does not need the grain's class."""
    return await ask_host(cluster, request, JsonAnswer, request.timeout_s)


def _listed(items: list[bytes]) -> bytes:
    return b"[" + b",".join(items) + b"]"
