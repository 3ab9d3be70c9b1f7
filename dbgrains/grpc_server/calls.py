"""Calls: the gRPC calls that a server runs, each as a call of a grain.

A call has the deadline that its caller set. When the caller gives up, gRPC cancels the handler, and with it the request
to the grain. A stream reads from the grain only as fast as the caller does, because each `write` waits for room.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

import grpc
import grpc.aio as aio

from dbgrains.api.cluster import Cluster
from dbgrains.config import REQUEST_TIMEOUT_S_MAX, Action, Names
from dbgrains.config.access import listed
from dbgrains.errors import (
    ConnectionLostError,
    DbgrainsError,
    Outcome,
    OverloadedError,
    RequestError,
    RequestTimeoutError,
)
from dbgrains.grains.idempotency_key import key_of_caller
from dbgrains.grains.method import CallMessage
from dbgrains.grains.streams import StreamReader
from dbgrains.grpc_server.metadata import Metadata, headers_in, idempotency_key_in, identity_in
from dbgrains.grpc_server.service import ServedMethod, ServedService
from dbgrains.grpc_server.status import status_of
from dbgrains.json_api.method import ArgumentsError
from dbgrains.json_api.public_text import is_only_for_the_log
from dbgrains.logger import get_logger
from dbgrains.remote.authorization import Refusals
from dbgrains.remote.transport.grpcio.listening import names_of_peer
from dbgrains.serialization.protobuf_errors import PARSE_ERRORS
from dbgrains.telemetry.incoming import incoming_trace
from dbgrains.util.failure_text import summary_of, traceback_of

T = TypeVar("T")

Context: TypeAlias = aio.ServicerContext[Any, Any]

Work: TypeAlias = Callable[[ServedMethod, bytes, Context, tuple[str, ...]], Awaitable[T]]

Authenticate: TypeAlias = Callable[[Mapping[str, str]], Names | Awaitable[Names]]
"""Takes the metadata of a call, and returns the names of its caller for the `AccessPolicy`."""

RETRY_AFTER_S: Final = 0.1
"""The pause that callers are told to make when too many calls run."""

log = get_logger(__name__)


class Calls:
    """Runs calls of services, at most `calls_max` at once."""

    def __init__(self, cluster: Cluster, calls_max: int, authenticate: Authenticate | None = None) -> None:
        self._cluster = cluster
        self._calls_max = calls_max
        self._authenticate = authenticate
        self._running: set[asyncio.Task[Any] | None] = set()
        self._is_over = False
        self._failures = Refusals(log)

    @property
    def running(self) -> int:
        return len(self._running)

    def end(self) -> None:
        """End all running calls with ABORTED. gRPC would end them with UNAVAILABLE, as if they had not begun."""
        self._is_over = True
        for task in self._running:
            if task is not None:
                task.cancel()

    def handler(self, service: ServedService) -> grpc.GenericRpcHandler[Any, Any]:
        handlers = {
            name: grpc.unary_stream_rpc_method_handler(partial(self._run_stream, method))
            if method.grains.is_stream
            else grpc.unary_unary_rpc_method_handler(partial(self._run, self._call, method))
            for name, method in service.methods.items()
        }
        return grpc.method_handlers_generic_handler(service.name, handlers)

    async def _run(self, work: Work[T], method: ServedMethod, payload: bytes, context: Context) -> T:
        """Run a call if its caller may make it, and tell the caller why it has failed."""
        failure: DbgrainsError
        try:
            with self._one_more():
                names = await self._names_of(context)
                self._cluster.access.check(names, Action.CALL, method.grains.kind)
                return await work(method, payload, context, names)
        except DbgrainsError as error:
            failure = error
            if is_only_for_the_log(error):
                self._failures.add("call of a grpc client failed", str(context.peer()), str(error))
        except asyncio.CancelledError:
            if not self._is_over:
                raise  # by gRPC: the caller has gone
            failure = ConnectionLostError(f"{method.grains.full_name}: the member left before the call had ended")
        except Exception as error:  # noqa: BLE001  of `authenticate`; gRPC would send its text to the caller
            failure = RequestError("the call failed", outcome=Outcome.MAY_HAVE_RUN)
            what = f"{method.grains.full_name}: {summary_of(error)}"
            self._failures.add("call of a grpc client failed", str(context.peer()), what, stack=traceback_of(error))
        await context.abort(*status_of(failure, method.service))
        raise AssertionError("gRPC's abort always raises")

    async def _run_stream(self, method: ServedMethod, payload: bytes, context: Context) -> AsyncIterator[bytes]:
        """A generator, which interceptors expect. It yields nothing: `_stream` writes the items, and can be ended."""
        await self._run(self._stream, method, payload, context)
        nothing: tuple[bytes, ...] = ()
        for item in nothing:  # only a function with `yield` is a generator
            yield item

    async def _names_of(self, context: Context) -> tuple[str, ...]:
        """The names of a caller, in its certificate or by `authenticate`."""
        if self._authenticate is None:
            return listed(names_of_peer(context))
        found = self._authenticate(headers_in(_metadata_of(context)))
        return listed(await found if inspect.isawaitable(found) else found)

    async def _call(self, method: ServedMethod, payload: bytes, context: Context, names: tuple[str, ...]) -> bytes:
        grains, metadata = method.grains, _metadata_of(context)
        identity, key = identity_in(metadata), idempotency_key_in(metadata)
        call, left_s = _message(method, payload), _time_left(method, context)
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
        grains, metadata = method.grains, _metadata_of(context)
        identity = identity_in(metadata)
        call, left_s = _message(method, payload), _time_left(method, context)
        # The deadline is for the whole stream, and gRPC ends it then. This is for each exchange with the grain.
        exchange_s = grains.timeout_s or self._cluster.config.request_timeout_s
        exchange_s = exchange_s if left_s is None else min(exchange_s, left_s)
        with incoming_trace(headers_in(metadata)):
            items: Any = StreamReader(self._cluster, grains, identity, call, exchange_s)
            async with aclosing(items):
                async for item in items:
                    await context.write(item.SerializeToString())

    @contextmanager
    def _one_more(self) -> Iterator[None]:
        if len(self._running) >= self._calls_max:
            raise OverloadedError(f"{self._calls_max} calls run here already", retry_after_s=RETRY_AFTER_S)
        task = asyncio.current_task()
        self._running.add(task)
        try:
            yield
        finally:
            self._running.discard(task)


def _metadata_of(context: Context) -> Metadata:
    return tuple(context.invocation_metadata() or ())


def _message(method: ServedMethod, payload: bytes) -> CallMessage:
    """The call for the grain. Bytes that are no request are refused here, so that they start no grain."""
    try:
        method.request.FromString(payload)
    except PARSE_ERRORS as error:
        name = method.request.DESCRIPTOR.full_name
        raise ArgumentsError(method.grains.full_name, f"the request is no {name}: {error}") from None
    return method.grains.no_arguments or method.grains.bytes_call(payload)


def _time_left(method: ServedMethod, context: Context) -> float | None:
    """Time until the caller's deadline; None if it set none."""
    left_s: Any = context.time_remaining()  # None without a deadline, which its stubs don't know
    if left_s is not None and left_s <= 0:
        name = method.grains.full_name
        raise RequestTimeoutError(f"{name}: the deadline had passed already", outcome=Outcome.NOT_STARTED)
    return None if left_s is None else min(left_s, REQUEST_TIMEOUT_S_MAX)
