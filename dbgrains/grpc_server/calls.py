"""Forward gRPC calls to grains.

A grain call inherits the deadline of the RPC. If the client cancels, gRPC cancels the handler and with it the grain
call. Streams have backpressure, because each `write` waits for gRPC's flow control.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from functools import partial
from typing import Any, Final

import grpc
import grpc.aio as aio

from dbgrains.cluster.cluster import Cluster
from dbgrains.config import REQUEST_TIMEOUT_S_MAX, Action, Names
from dbgrains.config.access import listed
from dbgrains.core.grains.idempotency_key import check_key, key_of_caller
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.streams import StreamReader
from dbgrains.errors import (
    ConfigError,
    ConnectionLostError,
    DbgrainsError,
    GrainError,
    InvalidIdentityError,
    Outcome,
    OverloadedError,
    RequestError,
    RequestTimeoutError,
)
from dbgrains.errors.failure_text import summary_of, traceback_of
from dbgrains.grpc_server.service import ServedMethod, ServedService
from dbgrains.grpc_server.status import status_of
from dbgrains.json_api.authentication import is_unauthenticated
from dbgrains.json_api.method import ArgumentsError
from dbgrains.json_api.public_text import is_only_for_the_log
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import check_name
from dbgrains.remote.authorization import RejectionLog
from dbgrains.remote.transport.grpcio.listening import names_of_peer
from dbgrains.serialization.protobuf_errors import PARSE_ERRORS
from dbgrains.telemetry.incoming import incoming_trace

type Context = aio.ServicerContext[Any, Any]

type Work[T] = Callable[[ServedMethod, bytes, Context, tuple[str, ...]], Awaitable[T]]

type Authenticate = Callable[[Mapping[str, str]], Names | Awaitable[Names]]
"""Takes the metadata of a call, and returns the names of its caller for the `AccessPolicy`."""

RETRY_AFTER_S: Final = 0.1
"""Retry delay suggested to clients when `calls_max` is reached."""

type Metadata = Iterable[tuple[str, str | bytes]]
"""Pairs of lower-case key and value. Values are bytes if the key ends in `-bin`."""

IDENTITY: Final = "grain-identity"
"""Key of the grain identity. Metadata values must be ASCII without leading or trailing spaces, so clients send any
other identity as UTF-8 in `grain-identity-bin`.
"""

IDEMPOTENCY_KEY: Final = "grain-idempotency-key"
"""Calls to the same method of a grain are deduplicated by this key."""

log = get_logger(__name__)


class Calls:
    """Runs RPCs, at most `calls_max` concurrently."""

    def __init__(self, cluster: Cluster, calls_max: int, authenticate: Authenticate | None = None) -> None:
        self._cluster = cluster
        self._calls_max = calls_max
        self._authenticate = authenticate
        self._running: set[asyncio.Task[Any] | None] = set()
        self._is_aborting = False
        self._failures = RejectionLog(log)

    @property
    def running(self) -> int:
        return len(self._running)

    def end(self) -> None:
        """Abort all running calls with ABORTED. gRPC would use UNAVAILABLE, which implies that they never started."""
        self._is_aborting = True
        for task in self._running:
            if task is not None:
                task.cancel()

    def handler(self, service: ServedService) -> "grpc.GenericRpcHandler[Any, Any]":
        handlers = {
            name: grpc.unary_stream_rpc_method_handler(partial(self._run_stream, method))
            if method.grains.is_stream
            else grpc.unary_unary_rpc_method_handler(partial(self._run, self._call, method))
            for name, method in service.methods.items()
        }
        return grpc.method_handlers_generic_handler(service.name, handlers)

    async def _run[T](self, work: Work[T], method: ServedMethod, payload: bytes, context: Context) -> T:
        """Authorize and run a call, and convert any failure to a gRPC status."""
        failure: DbgrainsError
        try:
            with self._slot():
                names = await self._names_of(context)
                is_login = self._authenticate is not None
                self._cluster.access.check(names, Action.CALL, method.grains.kind, is_login=is_login)
                return await work(method, payload, context, names)
        except DbgrainsError as error:
            failure = error
            if is_only_for_the_log(error):
                self._failures.add("call of a grpc client failed", str(context.peer()), str(error))
        except asyncio.CancelledError:
            if not self._is_aborting:
                raise  # cancelled by gRPC, because the client is gone
            failure = ConnectionLostError(f"{method.grains.full_name}: the member left before the call had ended")
        except Exception as error:  # noqa: BLE001  from `authenticate`; gRPC would leak its message
            failure = RequestError("the call failed", outcome=Outcome.MAY_HAVE_RUN)
            what = f"{method.grains.full_name}: {summary_of(error)}"
            self._failures.add("call of a grpc client failed", str(context.peer()), what, stack=traceback_of(error))
        try:
            await context.abort(*status_of(failure, method.service))
        except aio.AbortError as aborted:
            _drop_tracebacks_when_done(failure, aborted)
            raise
        raise AssertionError("gRPC's abort always raises")

    async def _run_stream(self, method: ServedMethod, payload: bytes, context: Context) -> AsyncIterator[bytes]:
        """Wrap `_stream` in the generator that interceptors expect. `_stream` writes the items and can be aborted."""
        await self._run(self._stream, method, payload, context)
        nothing: tuple[bytes, ...] = ()
        for item in nothing:  # `yield` makes this function a generator
            yield item

    async def _names_of(self, context: Context) -> tuple[str, ...]:
        """Return the caller's names, from `authenticate` or else from its certificate."""
        if self._authenticate is None:
            return listed(names_of_peer(context))
        found = self._authenticate(headers_in(_metadata_of(context)))
        names = await found if inspect.isawaitable(found) else found
        if await is_unauthenticated(names):
            raise GrainError("the caller is not authenticated", code="unauthenticated")
        return listed(names)

    async def _call(self, method: ServedMethod, payload: bytes, context: Context, names: tuple[str, ...]) -> bytes:
        grains = method.grains
        metadata = _metadata_of(context)
        identity = identity_in(metadata)
        key = idempotency_key_in(metadata)
        call = _message(method, payload)
        left_s = _time_left(method, context)
        with incoming_trace(headers_in(metadata)):
            reply = await self._cluster.request(
                identity,
                grains.kind,
                call,
                grains.timeout_s if left_s is None else left_s,
                idempotency_key=None if key is None else key_of_caller(names, grains.name, key),
            )
        response = grains.value(reply)
        return b"" if response is None else response.SerializeToString()

    async def _stream(self, method: ServedMethod, payload: bytes, context: Context, _: tuple[str, ...]) -> None:
        grains = method.grains
        metadata = _metadata_of(context)
        identity = identity_in(metadata)
        call = _message(method, payload)
        left_s = _time_left(method, context)
        # gRPC enforces the deadline of the whole stream. This timeout applies to each round trip to the grain.
        exchange_s = grains.timeout_s or self._cluster.config.request_timeout_s
        exchange_s = exchange_s if left_s is None else min(exchange_s, left_s)
        with incoming_trace(headers_in(metadata)):
            items: Any = StreamReader(self._cluster, grains, identity, call, exchange_s)
            async with aclosing(items):
                async for item in items:
                    await context.write(item.SerializeToString())

    @contextmanager
    def _slot(self) -> Iterator[None]:
        if len(self._running) >= self._calls_max:
            raise OverloadedError(f"{self._calls_max} calls are already running", retry_after_s=RETRY_AFTER_S)
        task = asyncio.current_task()
        self._running.add(task)
        try:
            yield
        finally:
            self._running.discard(task)


def _drop_tracebacks_when_done(*errors: BaseException) -> None:
    """Free a failed RPC when its task finishes, instead of at the next garbage collection.

    The tracebacks form reference cycles with the RPC. Older gRPC versions count an RPC against the connection's stream
    limit until it is freed, and would reject new calls after a series of failed ones.
    """

    def drop(_: object) -> None:
        for error in errors:
            error.__traceback__ = error.__context__ = None

    if task := asyncio.current_task():
        task.add_done_callback(drop)


def _metadata_of(context: Context) -> Metadata:
    return tuple(context.invocation_metadata() or ())


def identity_in(metadata: Metadata) -> str:
    """Return the target grain's identity. Raises InvalidIdentityError unless there is exactly one and it is valid."""
    found = [value for name, value in metadata if name in (IDENTITY, f"{IDENTITY}-bin")]
    if not found:
        raise InvalidIdentityError(
            f"the call has no metadata {IDENTITY!r}; expected the identity of the grain that it is for, such as 'ada'"
        )
    if len(found) > 1:
        raise InvalidIdentityError(f"the call has metadata {IDENTITY!r} {len(found)} times; expected one identity")
    (identity,) = found
    if isinstance(identity, bytes):
        try:
            identity = identity.decode()
        except UnicodeDecodeError as error:
            raise InvalidIdentityError(f"metadata '{IDENTITY}-bin': got {identity!r:.80}; not UTF-8: {error}") from None
    elif not identity.isascii():
        raise InvalidIdentityError(
            f"metadata {IDENTITY!r}: got {identity!r:.80}; expected ASCII. Send other text as UTF-8 in '{IDENTITY}-bin'"
        )
    return check_name(f"metadata {IDENTITY!r}", identity)


def idempotency_key_in(metadata: Metadata) -> str | None:
    """Return the idempotency key, or None if there is none. Raises InvalidIdentityError if it is invalid."""
    key = next((str(value) for name, value in metadata if name == IDEMPOTENCY_KEY), None)
    try:
        return None if key is None else check_key(key)
    except ConfigError as error:
        raise InvalidIdentityError(f"metadata {IDEMPOTENCY_KEY!r}: {error}") from None


def headers_in(metadata: Metadata) -> dict[str, str]:
    return {name: value for name, value in metadata if isinstance(value, str)}


def _message(method: ServedMethod, payload: bytes) -> CallMessage:
    """Build the grain call. Parse the payload first, so that an invalid request does not activate a grain."""
    try:
        method.request.FromString(payload)
    except PARSE_ERRORS as error:
        name = method.request.DESCRIPTOR.full_name
        raise ArgumentsError(method.grains.full_name, f"the request is not a valid {name}: {error}") from None
    return method.grains.no_arguments or method.grains.bytes_call(payload)


def _time_left(method: ServedMethod, context: Context) -> float | None:
    """Return the time until the client's deadline, or None if it has none."""
    left_s: Any = context.time_remaining()  # None without a deadline, despite the type stubs
    if left_s is not None and left_s <= 0:
        name = method.grains.full_name
        raise RequestTimeoutError(f"{name}: the deadline had passed already", outcome=Outcome.NOT_STARTED)
    return None if left_s is None else min(left_s, REQUEST_TIMEOUT_S_MAX)
