"""Convert the services of parsed .proto files to plain data.

`read_files` takes protoc's descriptors. An unsupported service is rejected with its file and line. Client-streaming
methods are skipped, and listed in `File.left_out`.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NoReturn, cast

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto, MethodOptions, ServiceDescriptorProto
from google.protobuf.descriptor_pb2 import MethodDescriptorProto as MethodProto
from google.protobuf.message import Message

from dbgrains import grain_options_pb2 as options
from dbgrains.codegen.names import is_importable, message_module, method_name, snake_case

EMPTY: Final = "google.protobuf.Empty"
TIMEOUT_MS_MAX: Final = 3_600_000
_REENTER_SUFFIX: Final = "_reenter"
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_SERVICES, _METHODS = 6, 2
"""Descriptor field numbers of services and methods, used in the paths of source locations."""


class ProtoError(Exception):
    """A .proto cannot be turned into grains. The message starts with the file and line."""


@dataclass(frozen=True)
class MessageType:
    """A message type and its Python location."""

    full_name: str
    module: str
    path: tuple[str, ...]
    """The name within the module, preceded by the names of the enclosing messages."""


@dataclass(frozen=True)
class ProtoMethod:
    """An RPC method. `request` and `response` are None for google.protobuf.Empty."""

    name: str
    attribute: str
    request: MessageType | None
    response: MessageType | None
    comment: str
    stream: bool
    oneway: bool
    readonly: bool
    reentrant: bool
    idempotent: bool
    internal: bool
    timeout_ms: int | None


@dataclass(frozen=True)
class ProtoService:
    """A service, which becomes a grain kind."""

    name: str
    kind: str
    comment: str
    methods: tuple[ProtoMethod, ...]
    idle_timeout_ms: int | None
    call_chain_reentrancy: bool

    @property
    def getter(self) -> str:
        return f"get_{snake_case(self.name)}"


@dataclass(frozen=True)
class File:
    name: str
    services: tuple[ProtoService, ...]
    left_out: tuple[str, ...] = ()
    """One warning for each part of the .proto that was skipped."""


def read_files(protos: Sequence[FileDescriptorProto], wanted: Sequence[str]) -> list[File]:
    """Read the files in `wanted` that have services. `protos` includes all their imports."""
    with_services = [proto for proto in protos if proto.name in wanted and proto.service]
    if not with_services:
        raise ProtoError(
            f"{', '.join(wanted)}: there is no service, so there are no grains to generate. Name a .proto that has one"
        )
    for proto in protos:
        if not is_importable(message_module(proto.name)):
            raise ProtoError(
                f"{proto.name}: Python cannot import {message_module(proto.name)}; rename the file, or its folder"
            )
    types = {found.full_name: found for proto in protos for found in _types_of(proto)}
    files = [_FileReader(proto, types).read() for proto in with_services]
    if not any(file.services for file in files):
        raise ProtoError("\n".join(line for file in files for line in file.left_out))
    return files


class _FileReader:
    """Reads and validates the services of one file, and reports errors with line numbers."""

    def __init__(self, proto: FileDescriptorProto, types: Mapping[str, MessageType]) -> None:
        self._proto = proto
        self._types = types
        self._locations = {tuple(location.path): location for location in proto.source_code_info.location}
        self._left_out: list[str] = []
        self._has_unreadable_comments = False

    def read(self) -> File:
        proto = self._proto
        services = [self._service(service, (_SERVICES, n)) for n, service in enumerate(proto.service)]
        self._check_services(services)
        # Drop a service whose methods were all left out, but keep one that declares none.
        usable = [
            service
            for service, declared in zip(services, proto.service, strict=True)
            if service.methods or not declared.method
        ]
        if self._has_unreadable_comments:
            self._left_out.append(f"{proto.name}: its comments are left out, because they are not UTF-8")
        return File(proto.name, tuple(usable), tuple(self._left_out))

    def _check_services(self, services: Sequence[ProtoService]) -> None:
        for number, service in enumerate(services):
            for earlier in services[:number]:
                if service.getter == earlier.getter:
                    self._reject(
                        (_SERVICES, number),
                        f"services {earlier.name} and {service.name} would both be {service.getter}(); rename one",
                    )
                if service.kind == earlier.kind:
                    self._reject(
                        (_SERVICES, number),
                        f"services {earlier.name} and {service.name} are both of kind {service.kind!r}; "
                        "give one another: option (dbgrains.grain) = { kind: ... }",
                    )

    def _service(self, service: ServiceDescriptorProto, path: tuple[int, ...]) -> ProtoService:
        declared: options.GrainOptions = cast(Any, service.options.Extensions)[options.grain]
        self._check_known(declared, path, f"service {service.name}", "(dbgrains.grain)")
        if declared.HasField("idle_timeout_ms") and not declared.idle_timeout_ms:
            self._reject(path, f"service {service.name}: idle_timeout_ms is 0; leave it out, or say how long")
        if _CONTROL.search(declared.kind):
            self._reject(
                path, f"service {service.name}: kind {declared.kind!r} has a control character; leave that out"
            )
        package = f"{self._proto.package}." if self._proto.package else ""
        methods: dict[tuple[int, ...], ProtoMethod] = {}
        for number, method in enumerate(service.method):
            method_path = (*path, _METHODS, number)
            if method.client_streaming:
                self._warn_of_client_stream(service, method, method_path)
            else:
                methods[method_path] = self._method(service, method, method_path)
        self._check_methods(service, methods)
        return ProtoService(
            name=service.name,
            kind=declared.kind or f"{package}{service.name}",
            comment=self._comment(path),
            methods=tuple(methods.values()),
            idle_timeout_ms=declared.idle_timeout_ms if declared.HasField("idle_timeout_ms") else None,
            call_chain_reentrancy=declared.call_chain_reentrancy,
        )

    def _warn_of_client_stream(
        self, service: ServiceDescriptorProto, method: MethodProto, path: tuple[int, ...]
    ) -> None:
        self._left_out.append(
            f"{self._file_and_line(path)}: {service.name}.{method.name} is left out, because it takes a stream, which "
            "grains cannot: take a message with repeated fields, call once per item, or publish to a topic"
        )

    def _check_methods(self, service: ServiceDescriptorProto, methods: Mapping[tuple[int, ...], ProtoMethod]) -> None:
        taken: dict[str, str] = {}
        for location, method in methods.items():
            if method.attribute.startswith("_"):
                self._reject(
                    location,
                    f"{service.name}.{method.name}: names that begin with an underscore are those of base classes; "
                    "rename it",
                )
            for name in (method.attribute, f"{method.attribute}{_REENTER_SUFFIX}"):
                if name in taken:
                    self._reject(
                        location,
                        f"{service.name}.{taken[name]} and {service.name}.{method.name} both need the Python name "
                        f"{name!r}; rename one",
                    )
                taken[name] = method.name

    def _method(self, service: ServiceDescriptorProto, method: MethodProto, path: tuple[int, ...]) -> ProtoMethod:
        where = f"{service.name}.{method.name}"
        declared: options.MethodOptions = cast(Any, method.options.Extensions)[options.method]
        self._check_known(declared, path, where, "(dbgrains.method)")
        if declared.HasField("timeout_ms") and not declared.timeout_ms:
            self._reject(path, f"{where}: timeout_ms is 0; leave it out, or say how long")
        if declared.timeout_ms > TIMEOUT_MS_MAX:
            self._reject(path, f"{where}: timeout_ms is {declared.timeout_ms}; no call may take longer than an hour")
        response = self._type(method.output_type)
        if declared.oneway and (response is not None or method.server_streaming):
            self._reject(path, f"{where} is oneway, so it answers nothing: let it return {EMPTY}")
        if declared.readonly and declared.reentrant:
            self._reject(path, f"{where} is readonly and reentrant; reentrant allows more, so leave out readonly")
        if method.server_streaming and response is None:
            self._reject(
                path, f"{where} streams {EMPTY}, which is always empty; use a message of your own for the items"
            )
        return ProtoMethod(
            name=method.name,
            attribute=method_name(method.name),
            request=self._type(method.input_type),
            response=response,
            comment=self._comment(path),
            stream=method.server_streaming,
            oneway=declared.oneway,
            readonly=declared.readonly,
            reentrant=declared.reentrant,
            idempotent=method.options.idempotency_level != MethodOptions.IDEMPOTENCY_UNKNOWN
            and not method.server_streaming,
            internal=declared.internal,
            timeout_ms=declared.timeout_ms if declared.HasField("timeout_ms") else None,
        )

    def _type(self, name: str) -> MessageType | None:
        full_name = name.lstrip(".")
        return None if full_name == EMPTY else self._types[full_name]

    def _check_known(self, declared: Message, path: tuple[int, ...], where: str, option: str) -> None:
        """Reject options from a newer generator, which this version would otherwise silently ignore."""
        known = type(declared)()
        known.CopyFrom(declared)
        known.DiscardUnknownFields()
        if known.ByteSize() != declared.ByteSize():
            fields = ", ".join(field.name for field in declared.DESCRIPTOR.fields)
            self._reject(path, f"{where}: {option} says something that this generator does not know; it knows {fields}")

    def _comment(self, path: tuple[int, ...]) -> str:
        location = self._locations.get(path)
        if location is None:
            return ""
        text: Any = location.leading_comments or location.trailing_comments
        if isinstance(text, bytes):  # not UTF-8, and a .proto declares no encoding
            self._has_unreadable_comments = True
            return ""
        lines = [line.strip().removeprefix("*").strip() for line in text.strip().splitlines()]
        return "\n".join(lines).strip()

    def _reject(self, path: tuple[int, ...], why: str) -> NoReturn:
        raise ProtoError(f"{self._file_and_line(path)}: {why}")

    def _file_and_line(self, path: tuple[int, ...]) -> str:
        location = self._locations.get(path)
        if location is None or not location.span:
            return self._proto.name
        line = location.span[0] + 1  # protoc counts from 0
        return f"{self._proto.name}:{line}"


def _types_of(proto: FileDescriptorProto) -> Iterator[MessageType]:
    def within(messages: Sequence[DescriptorProto], path: tuple[str, ...]) -> Iterator[MessageType]:
        for message in messages:
            message_path = (*path, message.name)
            name = ".".join(message_path)
            full_name = f"{proto.package}.{name}" if proto.package else name
            yield MessageType(full_name, message_module(proto.name), message_path)
            yield from within(message.nested_type, message_path)

    return within(proto.message_type, ())
