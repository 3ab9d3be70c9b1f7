"""Service: a service of a .proto, as a server needs it: its full name, its methods, and the files that describe it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from dbgrains.api.generated import ServiceActor, ServiceBase
from dbgrains.config import check_list, described
from dbgrains.errors import ConfigError
from dbgrains.grains.contract import GrainContract
from dbgrains.grains.method import GrainMethod


class ServedMethod(NamedTuple):
    """A method of a service, with that of the grains behind it."""

    service: str
    """Full name of the service."""

    grains: GrainMethod
    request: type[Message]


class ServedService:
    """A service with the contract of the grains behind it."""

    def __init__(self, actor: type[ServiceActor]) -> None:
        self.contract: Final[GrainContract] = actor.CONTRACT
        descriptor = _descriptor_of(actor)
        self.name: Final[str] = descriptor.full_name
        """With its package, as gRPC names it. The kind of the grains may have another name."""
        self.file: Final[Any] = descriptor.file
        by_name = {method.name: method for method in actor.CONTRACT.methods.values() if not method.is_internal}
        self.methods: Final[Mapping[str, ServedMethod]] = {
            method.name: ServedMethod(self.name, by_name[method.name], GetMessageClass(method.input_type))
            for method in descriptor.methods
            if method.name in by_name
        }
        """Methods by their names in the .proto, without internal ones and those that take a stream: grains can't have
        these."""

    def __repr__(self) -> str:
        return f"Service({self.name})"


def services_of(given: Iterable[object]) -> tuple[ServedService, ...]:
    """The services behind the classes that `GrpcServer` was given. ConfigError for anything else."""
    services = tuple(ServedService(_actor_of(one)) for one in check_list("GrpcServer: services", given, "Orders"))
    if not services:
        raise ConfigError("GrpcServer: got no services; expected the classes of grains to serve, such as [Orders]")
    names = [service.name for service in services]
    if twice := sorted({name for name in names if names.count(name) > 1}):
        raise ConfigError(f"GrpcServer: service {twice[0]} is given twice")
    return services


def descriptions(files: Iterable[Any]) -> DescriptorPool:
    """A pool that knows these files, what they import, and no others of this process."""
    pool = DescriptorPool()
    added: set[str] = set()

    def add(file: Any) -> None:
        if file.name not in added:
            added.add(file.name)
            for imported in file.dependencies:
                add(imported)
            pool.AddSerializedFile(file.serialized_pb)

    for file in files:
        add(file)
    return pool


def _actor_of(given: Any) -> type[ServiceActor]:
    if isinstance(given, type) and issubclass(given, ServiceActor) and hasattr(given, "CONTRACT"):
        return given
    if isinstance(given, type) and issubclass(given, ServiceBase) and hasattr(given, "_actor"):
        return given._actor
    raise ConfigError(
        f"GrpcServer: got {described(given)}; expected a class that implements a service of a .proto, or its generated "
        "actor, such as OrdersActor"
    )


def _descriptor_of(actor: type[ServiceActor]) -> Any:
    """The description of a service. It is in the module that protoc writes beside that of the grains."""
    module = f"{actor.__module__.removesuffix('_grain')}_pb2"
    try:
        return import_module(module).DESCRIPTOR.services_by_name[actor.CONTRACT.owner]
    except (ImportError, KeyError) as error:
        raise ConfigError(
            f"GrpcServer: service {actor.CONTRACT.owner} is not described in {module} ({error}); generate the .proto "
            "again, with python -m dbgrains.codegen, and keep the modules together"
        ) from error
