"""The gRPC server, called over real connections by clients that have only the .proto file."""

import asyncio
import importlib
import sys
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import grpc
import grpc.aio as aio
import pytest
import trustme
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status
from grpc_reflection.v1alpha import reflection_pb2
from opentelemetry.sdk.trace import TracerProvider
from starlette.authentication import UnauthenticatedUser
from structlog.testing import capture_logs

from dbgrains import (
    AccessPolicy,
    Cluster,
    ClusterConfig,
    ConfigError,
    Grain,
    GrainError,
    Props,
    State,
    StorageUnavailableError,
    internal,
    transaction,
)
from dbgrains.asgi import gateway
from dbgrains.codegen.command import Job, write
from dbgrains.grpc_server import GrpcServer, GrpcServerConfig
from dbgrains.telemetry.request_context import RequestContext, current_request
from dbgrains.telemetry.tracing import Tracing
from dbgrains.wire.remote_pb2 import HealthAnswer, HealthQuery
from tests.support import certificates
from tests.support.waiting import until

PROTO = """
syntax = "proto3";
package kitchen.v1;
import "dbgrains/grain_options.proto";
import "google/protobuf/empty.proto";

service Oven {
  option (dbgrains.grain) = {kind: "oven"};
  rpc Bake (Cake) returns (Cake);
  rpc Count (google.protobuf.Empty) returns (Cake);
  rpc Clean (google.protobuf.Empty) returns (google.protobuf.Empty);
  rpc Slices (Cake) returns (stream Cake);
  rpc Fill (stream Cake) returns (Cake);
  rpc Expire (Cake) returns (Cake) { option (dbgrains.method) = {internal: true}; }
}
service Cellar {
  rpc Open (Cake) returns (Cake);
}
message Cake {
  string name = 1;
  int64 count = 2;
  bytes filling = 3;
}
"""

OVEN = "kitchen.v1.Oven"


class ColdError(GrainError, keep_class=False):
    code = "cold"
    retryable = True


class BurntError(GrainError, TimeoutError, keep_class=True):
    """Clients must see it as they see a plain GrainError."""


@pytest.fixture(scope="module")
def kitchen(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    """The generated modules, and grains whose behavior is selected by the name of a cake."""
    folder = tmp_path_factory.mktemp("kitchen")
    (folder / "kitchen_for_a_test.proto").write_text(PROTO)
    write(Job([folder / "kitchen_for_a_test.proto"], [folder], folder))
    sys.path.insert(0, str(folder))
    try:
        grains: Any = importlib.import_module("kitchen_for_a_test_grain")
        messages: Any = importlib.import_module("kitchen_for_a_test_pb2")
    finally:
        sys.path.remove(str(folder))
    Cake = messages.Cake  # noqa: N806

    class Oven(grains.OvenBase):  # type: ignore[misc]
        baked = 0
        log: ClassVar[list[str]] = []  # of all ovens, for the tests

        async def bake(self, cake: Any) -> Any:
            self.baked += 1
            match cake.name:
                case "burnt":
                    raise BurntError("it is burnt", code="not_found", details={"minutes": 90, "who": "Ada"})
                case "own code":
                    raise GrainError("ü" * 5_000, code="too_sweet", details={"sugar": "x" * 10_000})
                case "cold":
                    raise ColdError("it is still cold")
                case "broken":
                    raise LookupError("no flour")
                case "no power":
                    raise StorageUnavailableError("no power", retry_after_s=0.25)
                case "no answer":
                    silent = self.context.spawn(Props.from_function(lambda context: context.sender and None))
                    await self.context.request_async(silent, "flour?", 0.01)
                case "slow":
                    self.log.append("begun")
                    await asyncio.sleep(cake.count)
                    self.log.append("ended")
                case "values":
                    return Cake(name=current_request().values.get("traceparent", ""))
            return Cake(name=f"{cake.name} of {self.context.identity}", count=self.baked)

        async def count(self) -> Any:
            return Cake(count=self.baked)

        async def clean(self) -> None:
            self.baked = 0

        async def expire(self, cake: Any) -> Any:
            return cake

        async def slices(self, cake: Any) -> AsyncIterator[Any]:
            try:
                for number in range(cake.count):
                    self.log.append(f"slice {number}")
                    yield Cake(count=number, filling=cake.filling)
                if cake.name == "burnt":
                    raise BurntError("the rest is burnt", code="data_loss")
            finally:
                self.log.append("closed")

    class Cellar(grains.CellarBase):  # type: ignore[misc]
        async def open(self, cake: Any) -> Any:
            return cake

    yield SimpleNamespace(Oven=Oven, Cellar=Cellar, Cake=Cake, OvenActor=grains.OvenActor, OvenClient=grains.OvenClient)
    for name in ("kitchen_for_a_test_grain", "kitchen_for_a_test_pb2"):
        del sys.modules[name]


class Caller:
    """A program that has a channel and the messages, as generated stubs have."""

    def __init__(self, channel: aio.Channel, kitchen: SimpleNamespace) -> None:
        self.channel = channel
        self._cake = kitchen.Cake

    def call(self, method: str, cake: Any = None, identity: str | bytes | None = "one", **options: Any) -> Any:
        names = {str: "grain-identity", bytes: "grain-identity-bin"}
        metadata = [*options.pop("metadata", ())]
        metadata += [] if identity is None else [(names[type(identity)], identity)]
        make: Any = self.channel.unary_stream if method == "Slices" else self.channel.unary_unary
        service = options.pop("service", OVEN)
        return make(f"/{service}/{method}", response_deserializer=self._cake.FromString)(
            b"" if cake is None else cake if isinstance(cake, bytes) else cake.SerializeToString(),
            metadata=metadata,
            **options,
        )

    async def error(self, *arguments: Any, **options: Any) -> aio.AioRpcError:
        """The error with which the call fails."""
        with pytest.raises(aio.AioRpcError) as caught:
            await self.call(*arguments, **options)
        return caught.value


@pytest.fixture
async def served(kitchen: SimpleNamespace) -> AsyncIterator[SimpleNamespace]:
    """A cluster that hosts both kinds and serves one, and a caller."""
    kitchen.Oven.log.clear()
    server = GrpcServer([kitchen.Oven], GrpcServerConfig(port=0, calls_max=3, message_bytes_max=100_000))
    async with (
        Cluster(
            "kitchen",
            kinds=[kitchen.Oven, kitchen.Cellar],
            extensions=[server, RequestContext()],
            config=ClusterConfig(shutdown_timeout_s=4.0),
        ) as cluster,
        aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        yield SimpleNamespace(cluster=cluster, server=server, caller=Caller(channel, kitchen), log=kitchen.Oven.log)


def details_of(error: aio.AioRpcError) -> tuple[ErrorInfo, RetryInfo | None]:
    """The machine-readable details of an error."""
    (packed,) = (value for name, value in error.trailing_metadata() or () if name == "grpc-status-details-bin")
    status = Status.FromString(packed)
    assert (status.code, status.message) == (error.code().value[0], error.details())
    info, retry = ErrorInfo(), RetryInfo()
    assert status.details[0].Unpack(info)
    return info, retry if status.details[1:] and status.details[1].Unpack(retry) else None


@pytest.mark.slow
async def test_metadata_selects_grain(served, kitchen):
    caller, Cake = served.caller, kitchen.Cake  # noqa: N806

    assert await caller.call("Bake", Cake(name="pie")) == Cake(name="pie of one", count=1)
    assert await caller.call("Bake", Cake(name="pie"), "Zoë's ".encode()) == Cake(name="pie of Zoë's ", count=1)
    assert await caller.call("Bake", Cake(name="pie")) == Cake(name="pie of one", count=2)
    assert await caller.call("Clean") == Cake()
    assert await caller.call("Count") == Cake(count=0)


async def test_bad_identity_is_explained(served, kitchen):
    cake = kitchen.Cake(name="pie")
    for identity, said in (
        (None, "no metadata 'grain-identity'; expected the identity of the grain"),
        ("", "expected 1 to 1024 bytes"),
        ("x" * 1025, "expected at most 1024"),
        (b"\xff", "not UTF-8"),
        (b"a\nb", "control character"),
    ):
        error = await served.caller.error("Bake", cake, identity)

        assert (error.code(), said in error.details()) == (grpc.StatusCode.INVALID_ARGUMENT, True), error.details()
    twice = await served.caller.error("Bake", cake, metadata=[("grain-identity", "two")])
    assert (twice.code(), "2 times" in twice.details()) == (grpc.StatusCode.INVALID_ARGUMENT, True)
    assert served.cluster.activation_count == 0


async def test_unlisted_targets_are_unreachable(served, kitchen):
    hidden = await served.caller.error("Open", kitchen.Cake(), service="kitchen.v1.Cellar")
    takes_a_stream = await served.caller.error("Fill", kitchen.Cake())
    nonsense = await served.caller.error("Bake", b"\xff\xff")
    too_large = await served.caller.error("Bake", kitchen.Cake(filling=bytes(100_001)))

    assert [error.code().name for error in (hidden, takes_a_stream, nonsense, too_large)] == [
        "UNIMPLEMENTED",
        "UNIMPLEMENTED",
        "INVALID_ARGUMENT",
        "RESOURCE_EXHAUSTED",
    ]
    assert served.cluster.activation_count == 0


async def test_internal_methods_are_not_exposed(served, kitchen):
    refused = await served.caller.error("Expire", kitchen.Cake())
    called = await kitchen.OvenClient(served.cluster, "one").expire(kitchen.Cake(name="old"))

    assert refused.code() is grpc.StatusCode.UNIMPLEMENTED
    assert called.name == "old"
    paths = gateway(served.cluster, kinds=[kitchen.Oven]).openapi["paths"]
    assert [any(name in path.lower() for path in paths) for name in ("bake", "expire")] == [True, False]


def test_decorator_for_proto_option_is_rejected(kitchen):
    with pytest.raises(ConfigError, match=r"test_server.*Pantry.open: declare it in the .proto"):

        class Pantry(kitchen.Cellar):
            @internal
            async def open(self, cake: Any) -> Any:
                return cake


async def test_errors_map_to_status_with_details(served, kitchen):
    found = {}
    for name in ("burnt", "own code", "cold", "broken", "no power", "no answer"):
        error = await served.caller.error("Bake", kitchen.Cake(name=name))
        found[name] = (error.code().name, error.details(), *details_of(error))

    code, text, info, _ = found["burnt"]
    assert (code, text) == ("NOT_FOUND", "it is burnt")
    assert (info.reason, info.domain, dict(info.metadata)) == ("not_found", OVEN, {"minutes": "90", "who": "Ada"})
    code, text, info, _ = found["own code"]  # values too long for metadata are truncated
    assert (code, text[-4:], info.reason, dict(info.metadata)) == ("FAILED_PRECONDITION", "ü...", "too_sweet", {})
    code, _, info, retry = found["cold"]
    assert (code, info.reason, retry.retry_delay.seconds, found["burnt"][3]) == ("FAILED_PRECONDITION", "cold", 1, None)
    assert found["broken"][:2] == ("UNKNOWN", "the call failed")
    assert found["no power"][0] == found["no answer"][0] == "ABORTED"
    assert found["no power"][3].retry_delay.ToMilliseconds() == 250


@pytest.mark.slow
async def test_deadline_and_cancellation_propagate(served, kitchen):
    slow = kitchen.Cake(name="slow", count=30)

    assert (await served.caller.error("Bake", slow, timeout=0.2)).code() is grpc.StatusCode.DEADLINE_EXCEEDED
    call = served.caller.call("Bake", slow, "two")
    await until(lambda: served.log == ["begun", "begun"])
    waiting = served.caller.call("Bake", slow, "two")
    await until(lambda: served.server.running == 2)
    call.cancel()
    waiting.cancel()

    await until(lambda: served.server.running == 0)
    assert served.log == ["begun", "begun"]


@pytest.mark.gate
async def test_stream_follows_its_reader(served, kitchen):
    everything = served.caller.call("Slices", kitchen.Cake(count=200))
    assert [cake.count async for cake in everything] == list(range(200))
    served.log.clear()

    endless = served.caller.call("Slices", kitchen.Cake(count=10**9, filling=bytes(50_000)))
    assert (await endless.read()).count == 0
    seen = 0
    while len(served.log) != seen:  # until nothing more comes
        seen = len(served.log)
        await asyncio.sleep(0.2)
    endless.cancel()

    assert seen < 1_000
    await until(lambda: served.log[-1] == "closed")
    with pytest.raises(aio.AioRpcError) as caught:
        _ = [cake async for cake in served.caller.call("Slices", kitchen.Cake(name="burnt", count=2))]
    assert caught.value.code() is grpc.StatusCode.DATA_LOSS


@pytest.mark.slow
async def test_excess_calls_are_shed(served, kitchen, monkeypatch):
    slow = kitchen.Cake(name="slow", count=30)
    calls = [served.caller.call("Bake", slow, f"oven {number}") for number in range(3)]
    await until(lambda: served.server.running == 3)

    async with aio.insecure_channel(
        f"127.0.0.1:{served.server.port}", [("grpc.use_local_subchannel_pool", 1)]
    ) as other:
        error = await Caller(other, kitchen).error("Bake", kitchen.Cake(name="pie"))

    assert (error.code(), details_of(error)[0].reason) == (grpc.StatusCode.UNAVAILABLE, "OverloadedError")
    for call in calls:
        call.cancel()


async def test_duplicate_key_runs_once(served, kitchen):
    replies = [
        await served.caller.call("Bake", kitchen.Cake(name="pie"), metadata=[("grain-idempotency-key", key)])
        for key in "aaba"
    ]

    assert [reply.count for reply in replies] == [1, 1, 2, 1]


async def test_transaction_key_outlives_activation(kitchen):
    class Oven(kitchen.Oven, transactional=False):
        cakes = State(int, default=0)

        @transaction
        async def bake(self, cake):
            self.cakes.value += 1
            self.context.deactivate()
            return kitchen.Cake(count=self.cakes.value)

    server = GrpcServer([Oven], GrpcServerConfig(port=0))
    async with (
        Cluster("k", kinds=[Oven], extensions=[server]) as cluster,
        aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        caller, keys = Caller(channel, kitchen), [("grain-idempotency-key", key) for key in "abac"]
        keep = ("dbgrains-keep-key", "604800")
        counts = [(await caller.call("Bake", kitchen.Cake(), metadata=[key, keep])).count for key in keys]
        await cluster.reminders.pass_time(timedelta(days=2))
        late = await caller.call("Bake", kitchen.Cake(), metadata=[keys[0]])

    assert counts == [1, 2, 1, 3]
    assert late.count == 4, "only members can extend the retention"


async def test_key_belongs_to_one_caller(kitchen):
    server = GrpcServer(
        [kitchen.Oven], GrpcServerConfig(port=0), authenticate=lambda metadata: metadata.get("user", ())
    )
    async with (
        Cluster("k", kinds=[kitchen.Oven], extensions=[server]),
        aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        caller, key = Caller(channel, kitchen), ("grain-idempotency-key", "1")
        users = [[key, ("user", "ada")], [key, ("user", "bob")], [key, ("user", "ada")], [key]]
        counts = [(await caller.call("Bake", kitchen.Cake(name="pie"), metadata=user)).count for user in users]

    assert counts == [1, 2, 1, 3]


async def test_login_exception_is_not_leaked(kitchen):
    def login(metadata: Any) -> str:
        raise ConnectionError("no route to postgresql://shop:k7Qw@db-7/users")

    server = GrpcServer([kitchen.Oven], GrpcServerConfig(port=0), authenticate=login)
    async with (
        Cluster("k", kinds=[kitchen.Oven], extensions=[server]),
        aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        with capture_logs() as lines:
            error = await Caller(channel, kitchen).error("Count")

    assert (error.code(), error.details()) == (grpc.StatusCode.INTERNAL, "the call failed")
    assert any("k7Qw" in line.get("reason", "") and "in login" in line["stack"] for line in lines)


async def test_trace_context_propagates(served, kitchen):
    trace, span = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
    call, options = kitchen.Cake(name="values"), {"metadata": [("traceparent", f"00-{trace}-{span}-01")]}
    server = GrpcServer([kitchen.Oven], GrpcServerConfig(port=0))
    extensions = [server, RequestContext(), Tracing(TracerProvider())]

    plain = await served.caller.call("Bake", call, **options)
    async with (
        Cluster("traced", kinds=[kitchen.Oven], extensions=extensions),
        aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        traced = await Caller(channel, kitchen).call("Bake", call, **options)

    assert plain.name.split("-")[1:3] == [trace, span]
    assert traced.name.split("-")[1] == trace
    assert traced.name.split("-")[2] != span  # a span of the tracer, which is a child of the caller's


@pytest.mark.slow
async def test_shutdown_ends_running_calls(served, kitchen):
    watch = served.caller.channel.unary_stream(
        "/grpc.health.v1.Health/Watch", response_deserializer=HealthAnswer.FromString
    )(HealthQuery(service=OVEN).SerializeToString())
    assert (await watch.read()).status == 1
    short = served.caller.call("Bake", kitchen.Cake(name="slow", count=0), "a")
    long = served.caller.call("Bake", kitchen.Cake(name="slow", count=30), "b")
    await until(lambda: served.log.count("begun") == 2)

    leaving = asyncio.create_task(served.cluster.shutdown())

    assert (await watch.read()).status == 2
    assert (await short).name == "slow of a"
    with pytest.raises(aio.AioRpcError) as caught:
        await long
    assert caught.value.code() is grpc.StatusCode.ABORTED  # not UNAVAILABLE: it may have run
    await leaving
    watch.cancel()


async def test_reflection_lists_only_exposed_services(served):
    for name in ("v1", "v1alpha"):
        reflection = served.caller.channel.stream_stream(
            f"/grpc.reflection.{name}.ServerReflection/ServerReflectionInfo",
            request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
            response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
        )
        asked = [
            reflection_pb2.ServerReflectionRequest(list_services=""),
            reflection_pb2.ServerReflectionRequest(file_containing_symbol=OVEN),
            reflection_pb2.ServerReflectionRequest(file_by_filename="dbgrains/remote.proto"),
        ]

        listed, files, hidden = [answer async for answer in reflection(asked)]

        names = [service.name for service in listed.list_services_response.service]
        assert names == ["grpc.reflection.v1alpha.ServerReflection", OVEN]
        described = [
            FileDescriptorProto.FromString(one) for one in files.file_descriptor_response.file_descriptor_proto
        ]
        assert described[0].name == "kitchen_for_a_test.proto"
        assert hidden.error_response.error_code == grpc.StatusCode.NOT_FOUND.value[0]


async def test_tls_requires_client_certificate(kitchen, tmp_path: Path):
    authority = trustme.CA()
    config = GrpcServerConfig(port=0, tls=certificates.tls(tmp_path, authority))
    server = GrpcServer([kitchen.OvenActor], config)
    ca = authority.cert_pem.bytes()
    own = authority.issue_cert("caller")
    key, chain = own.private_key_pem.bytes(), own.cert_chain_pems[0].bytes()

    async with Cluster("kitchen", kinds=[kitchen.Oven], extensions=[server]):
        target = f"localhost:{server.port}"
        async with aio.secure_channel(target, grpc.ssl_channel_credentials(ca, key, chain)) as channel:
            assert (await Caller(channel, kitchen).call("Bake", kitchen.Cake(name="pie"))).count == 1
        async with aio.secure_channel(target, grpc.ssl_channel_credentials(ca)) as channel:
            error = await Caller(channel, kitchen).error("Bake", kitchen.Cake(name="pie"))
            assert error.code() is grpc.StatusCode.UNAVAILABLE


async def test_policy_restricts_kinds(kitchen):
    async def by_token(metadata: Any) -> list[str]:
        if "token" not in metadata:
            raise GrainError("who are you?", code="unauthenticated")
        return [metadata["token"]]

    server = GrpcServer([kitchen.Oven, kitchen.Cellar], GrpcServerConfig(port=0), authenticate=by_token)
    policy = AccessPolicy(callers={"baker": ["oven"]})
    async with (
        Cluster("k", kinds=[kitchen.Oven, kitchen.Cellar], extensions=[server], config=ClusterConfig(access=policy)),
        aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        caller, cake = Caller(channel, kitchen), kitchen.Cake(name="pie")
        baker = {"metadata": [("token", "baker")]}

        assert (await caller.call("Bake", cake, **baker)).count == 1
        hidden = await caller.error("Open", cake, service="kitchen.v1.Cellar", **baker)
        guest = await caller.error("Bake", cake, metadata=[("token", "guest")])
        nobody = await caller.error("Bake", cake)

    assert [error.code().name for error in (hidden, guest, nobody)] == [
        "PERMISSION_DENIED",
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
    ]


@pytest.mark.parametrize(
    ("user", "policy", "code"),
    [
        (UnauthenticatedUser(), None, "UNAUTHENTICATED"),
        (None, None, "UNAUTHENTICATED"),
        ("eve@x.members.shop", AccessPolicy(members=["*.members.shop"]), "PERMISSION_DENIED"),
    ],
)
async def test_user_is_not_admitted_by_accident(kitchen, user, policy, code):
    server = GrpcServer([kitchen.Oven], GrpcServerConfig(port=0), authenticate=lambda _: user)
    async with (
        Cluster("k", kinds=[kitchen.Oven], extensions=[server], config=ClusterConfig(access=policy)),
        aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        error = await Caller(channel, kitchen).error("Count")

    assert error.code().name == code


async def test_bad_config_fails_before_join(kitchen):
    class Plain(Grain):
        async def bake(self) -> None: ...

    for services, config, said in (
        ([Plain], {}, "expected a class that implements a service of a .proto"),
        ([], {}, "expected the classes of grains"),
        (kitchen.Oven, {}, "expected a list"),
        ([kitchen.Oven, kitchen.OvenActor], {}, "kitchen.v1.Oven is given twice"),
        ([kitchen.Oven], {"host": "0.0.0.0"}, "set GrpcServerConfig.tls, or insecure=True"),
        ([kitchen.Oven], {"port": -1}, "expected 0 to 65535"),
        ([kitchen.Oven], {"calls": 1}, "did you mean 'calls_max'"),
    ):
        with pytest.raises(ConfigError, match=said):
            GrpcServer(services, GrpcServerConfig(**config))
    first = GrpcServer([kitchen.Oven], GrpcServerConfig(port=0))
    async with Cluster("kitchen", kinds=[kitchen.Oven], extensions=[first]):
        second = GrpcServer([kitchen.Oven], GrpcServerConfig(port=first.port))
        with pytest.raises(ConfigError, match="address already in use"):
            await Cluster("kitchen", kinds=[kitchen.Oven], extensions=[second]).start_member()


async def test_interceptor_may_iterate_stream_handler(kitchen):
    class Passing(aio.ServerInterceptor):
        async def intercept_service(self, continuation, details):
            handler = await continuation(details)

            async def stream(request, context):
                async for item in handler.unary_stream(request, context):
                    yield item

            return grpc.unary_stream_rpc_method_handler(stream)

    server = GrpcServer([kitchen.Oven], GrpcServerConfig(port=0), interceptors=[Passing()])
    async with (
        Cluster("k", kinds=[kitchen.Oven], extensions=[server]),
        aio.insecure_channel(f"127.0.0.1:{server.port}") as channel,
    ):
        slices = [one async for one in Caller(channel, kitchen).call("Slices", kitchen.Cake(name="pie", count=3))]

    assert len(slices) == 3
