"""gRPC server reflection, so that tools such as grpcurl work without .proto files."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2

from dbgrains.grpc_server.service import ServedService, descriptions

NAMES: Final = ("grpc.reflection.v1.ServerReflection", reflection.SERVICE_NAME)
"""Both names of the service, which use the same messages. New tools request v1, and old tools only v1alpha."""


def reflection_handlers(services: Iterable[ServedService]) -> list[grpc.GenericRpcHandler[Any, Any]]:
    """Return reflection handlers that expose only these services, not others loaded in the process."""
    services = tuple(services)
    pool = descriptions([*(service.file for service in services), reflection_pb2.DESCRIPTOR])
    servicer = reflection.aio.ReflectionServicer(  # type: ignore[attr-defined]  # assigned in a branch
        [*(service.name for service in services), reflection.SERVICE_NAME], pool=pool
    )
    method = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    return [grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": method}) for name in NAMES]
