"""The standard health service, grpc.health.v1.Health, for grpcio servers."""

from collections.abc import AsyncIterator

import grpc
import grpc.aio as aio

from dbgrains.remote.transport.health import SERVICE_UNKNOWN, Health
from dbgrains.wire.remote_pb2 import HealthAnswer, HealthQuery


class HealthService:
    """Serves the status of a `Health`."""

    def __init__(self, health: Health) -> None:
        self._health = health

    def handler(self) -> "grpc.GenericRpcHandler[HealthQuery, HealthAnswer]":
        check = grpc.unary_unary_rpc_method_handler(
            self._check, HealthQuery.FromString, HealthAnswer.SerializeToString
        )  # fmt: skip
        watch = grpc.unary_stream_rpc_method_handler(
            self._watch, HealthQuery.FromString, HealthAnswer.SerializeToString
        )  # fmt: skip
        return grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": check, "Watch": watch})

    async def _check(self, query: HealthQuery, context: aio.ServicerContext[HealthQuery, HealthAnswer]) -> HealthAnswer:
        status = self._health.status(query.service)
        if status == SERVICE_UNKNOWN:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"no service {query.service!r}")
        return HealthAnswer(status=status)

    async def _watch(
        self, query: HealthQuery, context: aio.ServicerContext[HealthQuery, HealthAnswer]
    ) -> AsyncIterator[HealthAnswer]:
        status = self._health.status(query.service)
        while True:
            yield HealthAnswer(status=status)
            if self._health.is_closed:
                return
            status = await self._health.wait_for_change(query.service, status)
