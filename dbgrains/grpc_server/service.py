"""Resolve grain classes to the .proto services that they implement: names, methods and file descriptors."""

from collections.abc import Iterable, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from dbgrains.api.generated import ServiceActor, ServiceBase
from dbgrains.config import check_list, described
from dbgrains.core.grains.contract import GrainContract
from dbgrains.core.grains.method import GrainMethod
from dbgrains.errors import ConfigError


class ServedMethod(NamedTuple):
    """An RPC method and the grain method that implements it."""

    service: str
    """Full name of the service."""

    grains: GrainMethod
    request: type[Message]


class ServedService:
    """A .proto service and the contract of the grains that implement it."""

    def __init__(self, actor: type[ServiceActor]) -> None:
        self.contract: Final[GrainContract] = actor.CONTRACT
        descriptor = _descriptor_of(actor)
        self.name: Final[str] = descriptor.full_name
        """The package-qualified name used by gRPC. It may differ from the grain kind."""
        self.file: Final[Any] = descriptor.file
        by_name = {method.name: method for method in actor.CONTRACT.methods.values() if not method.is_internal}
        self.methods: Final[Mapping[str, ServedMethod]] = {
            method.name: ServedMethod(self.name, by_name[method.name], GetMessageClass(method.input_type))
            for method in descriptor.methods
            if method.name in by_name
        }
        """Methods by their .proto name. Omits internal methods, and client-streaming ones, which grains lack."""


def services_of(given: Iterable[object]) -> tuple[ServedService, ...]:
    """Resolve the classes passed to `GrpcServer`. Raises ConfigError if one does not belong to a service."""
    services = tuple(
        ServedService(_actor_of(service)) for service in check_list("GrpcServer: services", given, "Orders")
    )
    if not services:
        raise ConfigError("GrpcServer: got no services; expected the classes of grains to serve, such as [Orders]")
    names = [service.name for service in services]
    if twice := sorted({name for name in names if names.count(name) > 1}):
        raise ConfigError(f"GrpcServer: service {twice[0]} is given twice")
    return services


def descriptions(files: Iterable[FileDescriptor]) -> DescriptorPool:
    """Return a descriptor pool with only these files and their imports."""
    pool = DescriptorPool()
    added: set[str] = set()

    def add(file: FileDescriptor) -> None:
        if file.name not in added:
            added.add(file.name)
            for imported in file.dependencies:
                add(imported)
            pool.AddSerializedFile(file.serialized_pb)

    for file in files:
        add(file)
    return pool


def _actor_of(given: object) -> type[ServiceActor]:
    if isinstance(given, type) and issubclass(given, ServiceActor) and hasattr(given, "CONTRACT"):
        return given
    if isinstance(given, type) and issubclass(given, ServiceBase) and hasattr(given, "_actor"):
        return given._actor
    raise ConfigError(
        f"GrpcServer: got {described(given)}; expected a class that implements a service of a .proto, or its generated "
        "actor, such as OrdersActor"
    )


def _descriptor_of(actor: type[ServiceActor]) -> Any:
    """Return the service descriptor, from the `_pb2` module next to the generated grain module."""
    module = f"{actor.__module__.removesuffix('_grain')}_pb2"
    try:
        return import_module(module).DESCRIPTOR.services_by_name[actor.CONTRACT.owner]
    except (ImportError, KeyError) as error:
        raise ConfigError(
            f"GrpcServer: service {actor.CONTRACT.owner} is not described in {module} ({error}); generate the .proto "
            "again, with python -m dbgrains.codegen, and keep the modules together"
        ) from error
