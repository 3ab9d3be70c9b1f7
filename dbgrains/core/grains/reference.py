"""References to grains, as `cluster.grain(Cart, "user-42")` returns them.

A reference has the methods of the grain class and `cluster_identity`; type checkers see it as the class itself. Its
class is generated on first use: each method packs its arguments into a call message and sends it. Start with
`GrainCalls.grain`, then `_CALL`.

Each method is compiled from source, as in `dataclasses`, so that Python binds the arguments and the type checks are
inlined.
"""

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, Final, NoReturn, Self

import msgspec

from dbgrains.actor.fence import with_header
from dbgrains.config import check_count, check_flag
from dbgrains.config.timeouts import check_timeout
from dbgrains.core.grains.call_size import large_call_test
from dbgrains.core.grains.codec import TypedArguments, sharing_test
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.idempotency_key import check_key, key_of_caller
from dbgrains.core.grains.identity import Identity, identity_text
from dbgrains.core.grains.search import Search
from dbgrains.core.grains.streams import RequestSender, StreamChannel, StreamReader
from dbgrains.errors import ConfigError
from dbgrains.model.headers import IDEMPOTENCY_HEADER
from dbgrains.model.identity import ClusterIdentity, check_name
from dbgrains.serialization.references import in_name_of
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.grains.context import TypedGrain
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.host import HostCluster
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod
lazy from dbgrains.interfaces.state_index import FindGrains, FoundGrains, ReadValues, ValuesRead

GENERATED_FILE: Final = "<calls of "
"""Prefix of the pseudo file name that tracebacks show for the methods of a reference."""

_CALL: Final = """
def {name}(self, {parameters}):
    try:
        message = {message}
    except Exception as error:
        return dbgrains_refused(error)
    return dbgrains_sent(self, message)

async def dbgrains_sent(self, message):
    reply = await self._request(self._identity, {kind!r}, message, self._timeout_s)
    if {is_large}:
        dbgrains_check_size(self._requests, dbgrains_method, message, reply)
    return reply if type(reply) in dbgrains_bare else {value}
"""
"""The source of a reference's method. It builds the message before the first `await`, because the caller may mutate the
arguments afterwards. The `dbgrains_` prefix avoids clashes with parameter names.
"""

_STREAM: Final = """
def {name}(self, {parameters}):
    return dbgrains_read(self._requests, dbgrains_method, self._identity, {message}, self._limit_s)
"""
"""The source of a method that returns a stream."""


class GrainCalls:
    """The methods that return grain references. Both `Cluster` and `context.cluster` have them."""

    __slots__ = ()

    def _use_contract(self, contract: GrainContract) -> Mapping[GrainMethod, GrainMethod]:
        """Register the messages of a contract, so that its calls can be sent to other processes. Idempotent.

        If another class has already registered the same kind, returns the methods to call instead; usually the result
        is empty. Raises ConfigError if the two classes are incompatible.
        """
        raise NotImplementedError

    def grain[G: TypedGrain](
        self,
        cls: type[G],
        identity: Identity,
        *,
        timeout: float | timedelta | None = None,
        idempotency_key: str | None = None,
    ) -> G:
        """Return a reference to the grain of class `cls` with the ID `identity`. Nothing is activated until it is
        called. An ID has 1 to 1,024 bytes, and no control characters. An int or a UUID is converted with `str()`.

        `timeout` applies to each call, in seconds; None uses `ClusterConfig.request_timeout_s`. A method whose
        caller has timed out gets one more `request_timeout_s` for all its remaining calls, so that it can clean up.

        With an `idempotency_key`, a call is retried even if it may already have run, and the grain deduplicates it. A
        transactional method stores the key with its state, so it is applied exactly once, even through a crash. Another
        method that saves and returns stores it in a second write. It lasts a day, or the kind's `keep_keys`. Such a
        method can change other grains only through calls that are keyed or `@idempotent`.

        A key has 1 to 256 printable characters, and is scoped to one method of the grain. A
        duplicate must pass and omit the same arguments, or it fails with the code `idempotency_key_reused`. If the
        activation may have dropped the key, an automatic retry fails as `MAY_HAVE_RUN` instead of running twice.
        Streams ignore the key, and their `timeout` applies to each batch of items. A transaction's `GrainError` with a
        code is stored like a result, and any other error is cached in memory. A retryable error is neither.

        The comparison of arguments ignores the order of sets, new fields that have their defaults, and scalars from a
        pydantic `default_factory`. To have a generated ID compared, set it explicitly.

        `forget` and `forget_after` erase the results, but keep the keys. A duplicate is then still not applied, and
        fails with the code `idempotency_result_lost`.

        Raises `InvalidIdentityError` for an invalid identity, and `ConfigError` for an invalid timeout or key.
        """
        contract = contract_of(cls)
        known = self._use_contract(contract)
        if timeout is not None:
            timeout = check_timeout(timeout)
        if type(identity) is not str:
            identity = identity_text(identity)
        made = contract.client or _client_class(contract, cls)
        requests = CallsOfAnotherClass(self, known) if known else self
        grain: G = made(requests, check_name("identity", identity), timeout, idempotency_key)
        return grain

    async def _find_entries(self, search: FindGrains) -> FoundGrains:
        """Run one request of a search, on this member or on one that hosts the kind."""
        raise NotImplementedError

    async def _read_values(self, request: ReadValues) -> ValuesRead:
        """Read stored values for a page of a search, on this member or on one that hosts the kind."""
        raise NotImplementedError

    def find[G: TypedGrain](
        self, cls: type[G], *conditions: Any, limit: int | None = None, descending: bool = False
    ) -> Search[G]:
        """Find the grains of a class whose saved state matches the conditions, ordered by the indexed value.

        ```python
        async for order in cluster.find(Order, Order.status == "open", limit=100): ...
        page = await cluster.find(Order, Order.due < today).page(20, after=cursor)
        total = await cluster.find(Order, Order.status == "open").count()
        ```

        No grain is activated. A condition needs `index=True` on its state, or comes from `StateIndex.where`. A search
        without conditions needs `listed=True` on the class. Two conditions are two bounds for the same state. Raises
        ClusterStateError while the index is incomplete. `descending=True` reverses the order.
        """
        kind = contract_of(cls).kind
        states = cls.__dbgrains_states__
        if states is None:
            raise TypeError(
                f"find({cls.__qualname__}): this class declares no states, so nothing is stored of its grains"
            )
        if limit is not None:
            check_count("limit", limit)
        check_flag("descending", descending)
        query = msgspec.structs.replace(states.search_for(cls, kind, conditions), descending=descending)
        values_of = partial(states.values_of, cls, query, self, self._read_values)
        return Search(query, limit, self._find_entries, partial(self.grain, cls), values_of)


def contract_of(cls: object) -> GrainContract:
    """The contract of a grain class. Raises ConfigError for anything else."""
    if not isinstance(cls, type) or not callable(getattr(cls, "contract", None)):
        raise ConfigError(f"grain(...): got {cls!r:.80}; expected a subclass of Grain")
    typed: Any = cls
    contract: GrainContract = typed.contract()
    return contract


def attribute_of(cls: type, method: object, contract: GrainContract) -> str:
    """The attribute name of `method` in `cls`. `__name__` is not enough: after `b = decorator(a)` it is "a" for both.

    Of several names, prefer those in the contract, and then those that no subclass has overridden.
    """
    function = getattr(method, "__func__", method)
    name = str(getattr(method, "__name__", ""))
    if name in contract.methods and getattr(cls, name, None) is function:
        return name
    found = [
        attribute
        for base in cls.__mro__
        for attribute, value in vars(base).items()
        if value is function and callable(value)
    ]
    found = [reference for reference in found if reference in contract.methods] or found
    found = [reference for reference in found if getattr(cls, reference) is function] or found
    return name if name in found or not found else found[0]


class CallsOfAnotherClass:
    """Sends the calls of a grain class whose kind is already registered by another class.

    The other class is an earlier definition of the same class, or the implementation of this interface. Arguments and
    results are converted through their encoding, as between two processes.
    """

    __slots__ = ("_known", "_requests")

    def __init__(self, requests: Any, known: Mapping[GrainMethod, GrainMethod]) -> None:
        self._requests = requests
        self._known = known

    @property
    def system(self) -> ActorSystem:
        system: ActorSystem = self._requests.system
        return system

    def _stream_channel(self) -> StreamChannel:
        channel: StreamChannel = self._requests._stream_channel()
        return channel

    def grain[G: TypedGrain](self, cls: type[G], identity: Identity) -> G:
        grain: G = self._requests.grain(cls, identity)
        return grain

    async def _send_request(
        self,
        identity: str,
        kind: str,
        message: CallMessage,
        timeout: float | None = None,
        headers: Headers | None = None,
    ) -> Any:
        method = message.method
        known = self._known.get(method)
        if known is None:
            return await self._requests._send_request(identity, kind, message, timeout, headers)
        return method.reply_of(
            known, await self._requests._send_request(identity, kind, known.call_of(message), timeout, headers)
        )


class GrainReference:
    """A reference to one grain, which can be an argument, a result or state.

    It equals its other references and the grain itself, also in sets and stored state, unless the grain defines
    `__eq__`.
    """

    __slots__ = ()

    @property
    def cluster_identity(self) -> ClusterIdentity:
        """The grain's kind and ID, for example to subscribe it to a topic."""
        raise NotImplementedError

    def __eq__(self, other: object) -> bool:
        if isinstance(other, GrainReference):
            return self.cluster_identity == other.cluster_identity
        cls = type(other)
        if cls.__eq__ is object.__eq__ and issubclass(cls, GrainBase):  # a class's own `__eq__` takes precedence
            return self.cluster_identity == getattr(other, "cluster_identity", None)
        return NotImplemented

    def __hash__(self) -> int:
        return hash(self.cluster_identity)

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, _: object) -> Self:
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"{self!r} calls through the cluster of this process, so it cannot be pickled. Keep its cluster_identity, "
            "and ask the cluster for a reference again"
        )


class AsyncReference(GrainReference):
    """A reference whose calls are awaited. It applies its timeout and idempotency key to each of them."""

    __slots__ = ("_identity", "_request", "_requests", "_timeout_s")

    def __init__(
        self, requests: RequestSender, identity: str, timeout_s: float | None, idempotency_key: str | None = None
    ) -> None:
        self._requests = requests
        self._request = (
            requests._send_request if idempotency_key is None else _with_idempotency_key(requests, idempotency_key)
        )
        self._identity = identity
        self._timeout_s = timeout_s


class GrainClient(AsyncReference):
    """A reference to a `Grain`. Each contract has a subclass with its methods."""

    __slots__ = ()
    _contract: GrainContract

    @property
    def cluster_identity(self) -> ClusterIdentity:
        """The grain's kind and ID, for example to subscribe it to a topic."""
        return ClusterIdentity(self._contract.kind, self._identity)

    @property
    def _limit_s(self) -> float:
        cluster: HostCluster = self._requests.system.cluster
        return self._timeout_s or cluster.config.request_timeout_s

    def __repr__(self) -> str:
        return f"<grain {self._contract.kind}/{self._identity!r:.80}>"


def has_idempotency_key(reference: AsyncReference) -> bool:
    return reference._request != reference._requests._send_request


def bind_headers(reference: AsyncReference, headers: Headers) -> None:
    """Send `headers` with each later call of this reference."""
    reference._request = partial(reference._request, headers=headers)


def _with_idempotency_key(requests: RequestSender, key: object) -> Callable[..., Awaitable[Any]]:
    """Wrap `requests._send_request` to add an idempotency key, scoped to each method."""
    # A number or a UUID is converted to a string. That would make keys collide for pydantic secrets, which all print
    # alike, and for objects that print their memory address, which is reused.
    text = f"{key}"
    is_secret = hasattr(key, "get_secret_value") or "'**********'" in f"{text}{key!r}"  # also nested
    must_be_string = isinstance(key, bool | str) or callable(key) or is_secret or " at 0x" in text
    text = check_key(key if must_be_string else text)

    def request(
        identity: str, kind: str, message: CallMessage, timeout: float | None = None, headers: Headers | None = None
    ) -> Awaitable[object]:
        headers = with_header(headers, IDEMPOTENCY_HEADER, key_of_caller((), message.method.name, text))
        response: Awaitable[object] = requests._send_request(identity, kind, message, timeout, headers)
        return response

    return request


class _Recorded(Exception):
    """Raised instead of sending a call."""

    def __init__(self, message: CallMessage) -> None:
        super().__init__()
        self.message = message


def recorded_call(method: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> CallMessage | None:
    """The message that the reference's bound `method` would send for these arguments. None for a stream."""

    def record(identity: str, kind: str, message: CallMessage, timeout: float | None = None) -> NoReturn:
        raise _Recorded(message)

    reference: Any = method.__self__
    recorder = object.__new__(type(reference))
    recorder._identity = reference._identity
    recorder._requests = reference._requests
    recorder._timeout_s = None
    recorder._request = record
    try:
        call = method.__func__(recorder, *args, **kwargs)
        if isinstance(call, Coroutine):
            call.send(None)  # runs the coroutine until `record` raises, which needs no event loop
    except _Recorded as recorded:
        return recorded.message
    return None


def own_reference(grain: Any) -> Any:
    """A reference to the grain of this instance."""
    context = grain.context
    contract: GrainContract = context.hosted.kind.contract
    made = contract.client or _client_class(contract, type(grain))
    return made(context.cluster, context.identity, None)


def _client_class(contract: GrainContract, cls: type) -> type:
    # `isinstance(reference, Cart)` is true, as it is for type checkers, and for a field that is annotated with `Cart`.
    names: dict[str, object] = {"__slots__": (), "_contract": contract, "__class__": property(lambda _: cls)}
    for attribute, method in contract.methods.items():
        function = names[attribute] = compiled_method(method)
        function.__qualname__ = f"{contract.owner.rpartition('.')[2]}.{attribute}"
        function.__module__ = contract.owner.rpartition(".")[0]
    names |= contract.declarations
    # A `__getattr__` could give a better error, but would double the cost of every attribute access.
    contract.client = type(f"grain {contract.owner.rpartition('.')[2]}", (GrainClient,), names)
    return contract.client


def compiled_method(method: GrainMethod) -> Callable[..., Any]:
    """Generate a function with the method's parameters, so that Python itself binds the arguments.

    It is compiled from source, as dataclasses do it. Binding `*args` and `**kwargs` by hand costs a microsecond more.
    The templates are `_CALL` and `_STREAM`, and `scope` has their globals. In outline, `add(self, n: int)` becomes:

        def add(self, n):
            message = <the call message with n>
            return <a coroutine that sends the message, and decodes the reply>
    """
    arguments = method.arguments
    assert isinstance(arguments, TypedArguments)
    scope: dict[str, Any] = {
        "dbgrains_bare": method.bare_results,
        "dbgrains_check_size": check_size,
        "dbgrains_packed": method.call,
        "dbgrains_in_name_of": in_name_of,
        "dbgrains_method": method,
        "dbgrains_none": method.no_arguments,
        "dbgrains_read": StreamReader,
        "dbgrains_refused": rejected,
        "dbgrains_value": method.value,
    }
    has_references = method.result is not None and method.result.has_references
    parameters = []
    for parameter in arguments.parameters:
        if parameter.keyword_only and "*" not in parameters:
            parameters.append("*")
        scope[f"dbgrains_no_{parameter.name}"] = parameter  # the default, which marks an omitted argument
        parameters.append(parameter.name if parameter.required else f"{parameter.name}=dbgrains_no_{parameter.name}")
    source = (_STREAM if method.is_stream else _CALL).format(
        name=method.attribute,
        parameters=", ".join(parameters),
        kind=method.kind,
        message=_message(method, arguments, scope),
        is_large=large_call_test(method, scope),
        value="dbgrains_in_name_of(self._requests, dbgrains_value, reply)"
        if has_references
        else "dbgrains_value(reply)",
    )
    exec(compile(source, f"{GENERATED_FILE}{method.full_name}>", "exec"), scope)
    function: Callable[..., object] = scope.pop(method.attribute)  # as a global, it could hide `type` or `len`
    if not method.is_stream:
        send = scope["dbgrains_sent"]  # Python's warning about a forgotten `await` quotes its name
        send.__name__, send.__qualname__ = method.attribute, f"{method.kind}.{method.attribute}"
        inspect.markcoroutinefunction(function)
    return function


def check_size(requests: Any, method: GrainMethod, call: object, reply: object) -> None:
    """Warn if a call that has succeeded would have been too large for a connection."""
    cluster: HostCluster = requests.system.cluster
    cluster._internals.message_check.check_size(method, call, reply)


async def rejected(error: Exception) -> NoReturn:
    """Raise an error about invalid arguments when the call is awaited."""
    raise error


def _message(method: GrainMethod, arguments: TypedArguments, scope: dict[str, object]) -> str:
    """Source code that builds the call message from all arguments up to the last one given.

    For `(a, b=1)` it has the form `<message of a, b> if <b was given> else <message of a>`. Each pass of the loop adds
    the case for one more argument. The objects that the source refers to are added to `scope`.
    """
    names = [parameter.name for parameter in arguments.parameters]
    tests = [sharing_test(parameter.annotation, parameter.name, scope) for parameter in arguments.parameters]
    message = ""
    for count in range(arguments.required_count, len(names) + 1):
        longer = _message_of(method, names[:count], tests[:count], scope)
        if message:
            last = names[count - 1]
            longer = f"({longer}) if {last} is not dbgrains_no_{last} else {message}"
        message = f"({longer})"
    return message


def _message_of(method: GrainMethod, names: list[str], immutability_tests: list[str], scope: dict[str, object]) -> str:
    """Source code that builds the message of a call with exactly the arguments `names`.

    If all of them pass their tests at run time, the message holds the objects themselves, so a local call encodes
    nothing. Otherwise it holds their encoding. The class of the first kind of message is added to `scope`.
    """
    count = len(names)
    if not count:
        return "dbgrains_none"
    args = "".join(f"{name}, " for name in names)
    encoded = f"dbgrains_packed(({args}))"
    if count not in method.shared_calls:  # some parameter's type is always encoded
        return encoded
    scope[f"dbgrains_values_{count}"] = method.shared_calls[count]
    return f"dbgrains_values_{count}({args}) if {' and '.join(immutability_tests)} else {encoded}"
