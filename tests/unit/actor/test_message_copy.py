"""The receiver of a message gets a copy of its mutable data. Other objects are shared."""

import array
import asyncio
import datetime
import enum
import inspect
import threading
from collections import ChainMap, Counter, OrderedDict, UserDict, UserList, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from types import MappingProxyType, SimpleNamespace
from typing import Any, ClassVar, NamedTuple

import attrs
import msgspec
import pydantic
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.struct_pb2 import Struct as ProtobufStruct

from dbgrains import PID, Cluster, ClusterKind
from dbgrains.actor.context import Context
from dbgrains.actor.dead_letter import DeadLetter
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from dbgrains.actor.props import Props
from dbgrains.actor.router import group
from dbgrains.actor.router.strategies import Broadcast
from dbgrains.actor.system import ActorSystem
from dbgrains.serialization.message_copy import copied, is_immutable
from tests.support.waiting import until
from tests.unit.support.actors import cell_of


class Colour(enum.Enum):
    RED = 1


@dataclass
class Line:
    article: str
    count: int


@dataclass(frozen=True, slots=True)
class Order:
    id: str
    lines: list[Line]


@dataclass(frozen=True)
class Price:
    cents: int
    colour: Colour = Colour.RED


class Frozen(msgspec.Struct, frozen=True):
    lines: list[int]


class Changing(msgspec.Struct):
    lines: list[int]


@attrs.define
class Basket:
    lines: list[int]


class Model(pydantic.BaseModel):
    lines: list[int]


class Pair(NamedTuple):
    name: str
    lines: list[int]


class Connection:
    """No data: there is only one of it."""


@dataclass
class Job:
    connection: Connection
    done: asyncio.Event
    log: list[str]


class JobModel(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True, extra="allow", frozen=True)

    connection: Connection
    done: asyncio.Event
    log: list[str]


@dataclass(frozen=True)
class Link:
    """An item of a list that can't change."""

    number: int
    rest: Link | None


class TestCopied:
    @pytest.mark.parametrize(
        "message",
        [
            1,
            "a",
            None,
            b"x",
            (1, ("a", 2.5)),
            Colour.RED,
            Price(3),
            PID("h:1", "a"),
            datetime.datetime.now(datetime.UTC),
        ],
        ids=lambda message: type(message).__name__,
    )
    def test_immutable_data_is_shared(self, message: object):
        assert is_immutable(message)
        assert copied(message) is message

    @pytest.mark.parametrize(
        "message",
        [
            [1, [2]], {"a": [1]}, {1, 2}, bytearray(b"a"), deque([[1]], maxlen=3), OrderedDict(a=[1]),
            defaultdict(list, a=[1]), ([1],), Line("tea", 1), Order("7", [Line("tea", 1)]), Frozen([1]), Changing([1]),
            Basket([1]), Model(lines=[1]), Pair("a", [1]), ProtobufStruct(),
        ],
        ids=lambda message: type(message).__name__,
    )  # fmt: skip
    def test_mutable_data_is_copied_with_its_type(self, message: object):
        copy = copied(message)

        assert not is_immutable(message)
        assert copy == message
        assert copy is not message
        assert type(copy) is type(message)

    @pytest.mark.parametrize(
        "cls", [Frozen, Changing, Basket, lambda lines: Model(lines=lines), lambda x: Pair("a", x)]
    )
    def test_mutation_does_not_reach_copy(self, cls: Any):
        original = cls([1])

        copy = copied(original)
        original.lines.append(2)

        assert copy.lines == [1]

    def test_nested_mutation_does_not_reach_copy(self):
        order = Order("7", [Line("tea", 1)])

        copy = copied({"orders": [order]})
        order.lines[0].count = 2

        assert copy == {"orders": [Order("7", [Line("tea", 1)])]}

    @pytest.mark.parametrize("cls", [Job, JobModel])
    def test_non_data_objects_are_shared(self, cls: Any):
        job = cls(connection=Connection(), done=asyncio.Event(), log=[])

        copy = copied(job)

        assert copy is not job
        assert copy.connection is job.connection
        assert copy.done is job.done
        assert copy.log is not job.log

    def test_extra_model_fields_are_copied(self):
        job = JobModel(connection=Connection(), done=asyncio.Event(), log=[], notes=["a"])

        copy: Any = copied(job)

        assert copy.notes == ["a"]
        assert copy.notes is not job.model_extra["notes"]

    @pytest.mark.parametrize("options", [{}, {"slots": True}, {"frozen": True}], ids=str)
    def test_class_attributes_are_not_copied(self, options: dict[str, bool]):
        @dataclass(**options)
        class Event:
            known: ClassVar[dict[str, int]] = {}
            lines: list[int]

        event = Event([1])

        copy = copied(event)

        assert copy.known is Event.known
        assert copy.lines == [1]
        assert copy.lines is not event.lines

    def test_long_list_of_frozen_items_is_shared(self):
        items = None
        for number in range(5000):
            items = Link(number, items)

        assert copied(items) is items

    @pytest.mark.parametrize("leaf", [(), []], ids=["fixed", "changing"])
    def test_shared_part_is_visited_once(self, leaf: Any):
        tree: Any = (leaf,)
        for _ in range(60):  # 2 ** 60 paths lead to the leaf
            tree = (tree, tree)

        copy = copied(tree)

        assert (copy is tree) is (leaf == ())
        assert copy[0] is copy[1]

    def test_nesting_may_exceed_recursion_limit(self):
        message = innermost = []
        for _ in range(5_000):
            message = [{"next": message}]

        found = copied(message)
        innermost.append("changed")

        for _ in range(5_000):
            found = found[0]["next"]
        assert found == []

    def test_cycles_are_preserved(self):
        @dataclass(eq=False)
        class Node:
            parent: Node | None = None
            children: list[Node] = field(default_factory=list)

        root = Node()
        root.children.append(Node(root))

        copy = copied(root)

        assert copy is not root
        assert copy.children[0].parent is copy

    def test_uncopyable_data_is_shared_with_one_warning(self, caplog: pytest.LogCaptureFixture):
        @dataclass
        class Unique:
            lines: list[int]

            def __reduce_ex__(self, protocol: Any) -> Any:
                raise TypeError("there is only one")

        unique = Unique([1])

        assert copied(unique) is copied(unique) is unique
        assert caplog.text.count("cannot be copied") == 1

    def test_siblings_of_uncopyable_part_are_copied(self):
        class ReadOnly(dict):
            def __setitem__(self, key, value):
                raise TypeError("it can't change")

        rows = [1, 2]

        message = copied({"options": ReadOnly(sizes=[1]), "rows": rows})
        rows.clear()

        assert message == {"options": {"sizes": [1]}, "rows": [1, 2]}


class Keeper:
    """Keeps what it gets, and changes it."""

    def __init__(self, got: list[list[int]]) -> None:
        self._got = got

    def receive(self, context: Context) -> object:
        if isinstance(context.message, Changing):
            self._got.append(list(context.message.lines))
            context.message.lines.append(-1)
            return "kept"
        return None


def _from_an_actor(send: Callable[[Context, PID, object], Any]) -> Callable[[ActorSystem, PID, object], Any]:
    """Wrap `send` so that it uses an actor's context."""

    def from_an_actor(system: ActorSystem, target: PID, message: object) -> Any:
        context = cell_of(system, system.root.spawn(Props.from_function(lambda _: None)))
        return send(context, target, message)

    return from_an_actor


@pytest.mark.parametrize(
    "send",
    [
        lambda system, target, message: system.root.send(target, message),
        lambda system, target, message: system.root.send_wait(target, message),
        lambda system, target, message: system.root.request_async(target, message),
        lambda system, target, message: system.root.request_future(target, message),
        _from_an_actor(lambda context, target, message: context.send(target, message)),
        _from_an_actor(lambda context, target, message: context.send_wait(target, message)),
        _from_an_actor(lambda context, target, message: context.request_async(target, message)),
    ],
    ids=[
        "send",
        "send_wait",
        "request_async",
        "request_future",
        "context.send",
        "context.send_wait",
        "context.request_async",
    ],
)
@pytest.mark.parametrize("receivers", ["an actor", "all actors behind a router"])
async def test_actor_gets_own_copy(system: ActorSystem, send: Any, receivers: str):
    got: list[list[int]] = []
    count = 1 if receivers == "an actor" else 3
    keepers = [system.root.spawn(Props.from_producer(lambda: Keeper(got))) for _ in range(count)]
    target = keepers[0] if count == 1 else system.root.spawn(group(keepers, Broadcast()))
    message = Changing([])

    for number in range(3):
        message.lines[:] = [number]
        sending = send(system, target, message)
        message.lines[:] = [99]
        if sending is not None:
            await sending

    await until(lambda: len(got) == 3 * count)
    assert sorted(got) == [[number] for number in range(3) for _ in range(count)]
    assert message.lines == [99]


def _answer_at_once(context: Context, items: list[int]) -> object:
    return items if context.message == "items" else None


def _respond(context: Context, items: list[int]) -> None:
    if context.message == "items":
        context.respond(items)


async def _answer_later(context: Context, items: list[int]) -> object:
    await asyncio.sleep(0)
    return items if context.message == "items" else None


@pytest.mark.parametrize("answer", [_answer_at_once, _respond, _answer_later])
async def test_response_is_copied(system: ActorSystem, answer: Any):
    items = [1]
    if inspect.iscoroutinefunction(answer):

        async def later(context: Context) -> object:
            return await answer(context, items)

        actor = system.root.spawn(Props.from_function(later))
    else:
        actor = system.root.spawn(Props.from_function(lambda context: answer(context, items)))

    first = await system.root.request_async(actor, "items")
    first.append(2)
    later_answer = system.root.request_future(actor, "items")
    second = await later_answer
    second.append(3)

    assert items == [1]


@pytest.mark.parametrize("way", ["its sender", "context.send", "an envelope of a batch"])
async def test_deferred_response_is_copied(system: ActorSystem, way: str):
    items = [1]

    async def answer(context: Context) -> None:
        if way == "an envelope of a batch" and isinstance(context.message, MessageBatch):
            context.message.envelopes[0].sender.reply(items)
        elif context.message == "items":
            sender = context.sender
            if way == "context.send":
                context.send(sender, items)
            else:
                sender.reply(items)

    props = Props.from_function(answer)
    actor = system.root.spawn(props.with_mailbox(batching(5)) if "batch" in way else props)

    answered = await system.root.request_async(actor, "items")
    items.append(2)

    assert answered == [1]


async def test_thread_and_timer_messages_are_copied(system: ActorSystem):
    got: list[list[int]] = []
    keeper = system.root.spawn(Props.from_producer(lambda: Keeper(got)))
    message = Changing([0])

    def send_three() -> None:
        for number in range(3):
            message.lines[:] = [number]
            system.root.send(keeper, message)

    await asyncio.to_thread(send_three)
    system.root.timers.send_once(0.01, keeper, message)
    message.lines[:] = [99]

    await until(lambda: len(got) == 4)
    assert got == [[0], [1], [2], [2]]


@pytest.mark.parametrize("is_active", [True, False])
async def test_untyped_grain_copies_message_and_response(is_active: bool):
    kept: list[Changing] = []

    def keep(context: Context) -> object:
        if isinstance(context.message, Changing):
            kept.append(context.message)
            return context.message
        return "here" if context.message == "start" else None

    async with Cluster("shelves", kinds=[ClusterKind("shelf", Props.from_function(keep))]) as cluster:
        if is_active:
            await cluster.request("a", "shelf", "start")
        message = Changing([1])

        answer = await cluster.request("a", "shelf", message)
        message.lines.append(2)
        answer.lines.append(3)

        assert kept[0].lines == [1]


@pytest.mark.parametrize("name", ["request", "request_or_none"])
@pytest.mark.parametrize("is_in_a_grain", [True, False])
async def test_grain_request_is_copied_at_call_time(name: str, is_in_a_grain: bool):
    async def ask(caller: Any) -> object:
        message = Changing([1])
        request = getattr(caller, name)("a", "shelf", message)
        message.lines.append(2)
        return await request

    def answer(context: Context) -> object:
        return context.message.lines if isinstance(context.message, Changing) else None

    async def pass_on(context: Context) -> object:
        return await ask(context.cluster) if context.message == "ask" else None

    kinds = [
        ClusterKind("shelf", Props.from_function(answer)),
        ClusterKind("clerk", Props.from_function(pass_on)),
    ]
    async with Cluster("shelves", kinds=kinds) as cluster:
        assert await (cluster.request("1", "clerk", "ask") if is_in_a_grain else ask(cluster)) == [1]


async def test_events_are_copied(system: ActorSystem):
    by_actor: list[list[int]] = []
    by_handler: list[list[int]] = []

    async def handler(event: Changing) -> None:
        by_handler.append(event.lines)

    system.event_stream.subscribe(Changing, system.root.spawn(Props.from_producer(lambda: Keeper(by_actor))))
    system.event_stream.subscribe(Changing, handler)
    event = Changing([0])
    for number in range(3):
        event.lines[:] = [number]
        system.event_stream.publish(event)

    await until(lambda: len(by_actor) == len(by_handler) == 3)
    assert by_actor == by_handler == [[0], [1], [2]]


async def test_dead_letter_holds_copy(system: ActorSystem):
    letters: list[DeadLetter] = []
    system.event_stream.subscribe(DeadLetter, letters.append)
    line = Line("tea", 0)

    for count in range(3):
        line.count = count
        system.root.send(system.pid_of("gone"), line)

    assert [letter.message for letter in letters] == [Line("tea", count) for count in range(3)]


async def test_cross_thread_headers_are_copied(system: ActorSystem):
    got: list[str | None] = []
    actor = system.root.spawn(Props.from_function(lambda context: got.append(context.headers.get("user"))))

    def send_two() -> None:
        headers: dict[str, str] = {}
        for headers["user"] in ("ada", "bob"):
            system.root.send(actor, "hello", headers)

    thread = threading.Thread(target=send_two)
    thread.start()
    thread.join()  # the event loop sends nothing before that

    await until(lambda: len(got) == 3)
    assert got == [None, "ada", "bob"]


def test_arrays_and_user_collections_are_copied():
    line = Line("tea", 1)
    numbers, lines, named = array.array("i", [1]), UserList([line]), UserDict(first=line)

    got = copied([numbers, lines, named])
    numbers[0] = line.count = 2
    lines.clear()
    named.clear()

    assert got == [array.array("i", [1]), [Line("tea", 1)], {"first": Line("tea", 1)}]
    assert [type(part) for part in got] == [array.array, UserList, UserDict]


def test_extra_dataclass_attributes_are_copied():
    @dataclass
    class Basket:
        first: Line

        def __post_init__(self) -> None:
            self.lines = [self.first]
            self.lock = threading.Lock()

    basket = Basket(Line("tea", 1))

    got = copied(basket)
    basket.lines.append(Line("milk", 1))

    assert got.lines == [Line("tea", 1)]
    assert got.lines[0] is got.first is not basket.first
    assert got.lock is basket.lock


def test_buffer_view_is_copied():
    buffer = bytearray(b"first")
    message = copied({"chunk": memoryview(buffer)[:3], "empty": memoryview(b"")})

    buffer[:] = b"later"

    assert message == {"chunk": b"fir", "empty": b""}


@pytest.mark.parametrize("mapping", [dict, OrderedDict])
@pytest.mark.parametrize(
    "view", [ChainMap, MappingProxyType, lambda d: d.keys(), lambda d: d.values(), lambda d: d.items()]
)
def test_dict_view_is_copied(mapping: Any, view: Callable[[Any], Any]):
    data = mapping(a=[1])
    before = repr(view(data))

    copy = copied(view(data))
    data["a"].append(2)
    data["b"] = []

    assert repr(copy) == before


def test_attribute_dict_keeps_aliasing():
    class Row(dict):
        def __init__(self, **values):
            super().__init__(**values)
            self.__dict__ = self

    row = Row(lines=[1])

    copy = copied(row)
    row.lines.append(2)

    assert copy.lines is copy["lines"]
    assert copy.lines == [1]


def test_extra_frozen_dataclass_attributes_are_copied():
    @dataclass(frozen=True)
    class Page:
        number: int

        def __post_init__(self) -> None:
            object.__setattr__(self, "lines", [] if self.number else ())

    page = Page(1)

    assert copied(page).lines is not page.lines
    assert is_immutable(Page(0))


@pytest.mark.parametrize("base", [list, dict, set, deque, OrderedDict, defaultdict, UserList, UserDict])
def test_container_subclass_attributes_are_copied(base: type):
    page = type("Page", (base,), {})()
    page.notes, page.lock, page.first = ["a"], threading.Lock(), page

    got = copied(page)
    page.notes.append("b")

    assert got.notes == ["a"]
    assert got.lock is page.lock
    assert got.first is got


def test_keyword_built_exception_is_copied():
    @dataclass
    class MissingError(Exception):
        articles: list[str]

    error = MissingError(articles=["tea"])
    error.__cause__ = KeyError("tea")

    got = copied(error)
    error.articles.append("milk")

    assert got.articles == ["tea"]
    assert got.__cause__ is error.__cause__


def test_exception_keeps_message_and_slots():
    @dataclass
    class SoldOutError(OSError):
        article: str

        def __post_init__(self) -> None:
            super().__init__(28, f"{self.article} is sold out")

    @dataclass
    class MissingError(Exception):
        article: str

        def __post_init__(self) -> None:
            super().__init__(f"{self.article} is missing")

    @dataclass(slots=True)
    class DeclinedError(Exception):
        code: int = 0

    assert str(copied(MissingError("tea"))) == "tea is missing"
    assert str(copied(SoldOutError("tea"))) == "[Errno 28] tea is sold out"
    assert copied(DeclinedError(code=3)).code == 3


def test_extra_attribute_is_copied_despite_class_field():
    @dataclass
    class Job:
        tries: int = field(default=0, init=False)

        def __post_init__(self) -> None:
            self.steps = ["pack"]

    job = Job()
    got = copied(job)
    job.steps.append("ship")

    assert got.steps == ["pack"]


@pytest.mark.parametrize("make_set", [set, frozenset])
@pytest.mark.parametrize("make_dict", [dict, OrderedDict, Counter])
def test_identity_compared_object_is_copied_once(make_set, make_dict):
    @dataclass(eq=False)
    class Player:
        name: str

    ann = Player("ann")
    players, ready, scores = copied(([ann], make_set({ann}), make_dict({"bank": 1, ann: 3})))
    ann.name = "bob"

    assert ready == {players[0]}
    assert list(scores.items()) == [("bank", 1), (players[0], 3)]
    assert players[0].name == "ann"


def test_identity_compared_constant_is_still_found():
    @dataclass(frozen=True, eq=False)
    class Role:
        name: str

    admin = Role("admin")

    assert copied([admin, {admin: 1}]) == [admin, {admin: 1}]


@dataclass
class Wrapper:
    body: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self.body, name)


@attrs.define
class Unfinished:
    body: list[int]
    result: int = attrs.field(init=False)


@dataclass
class Pickled:
    body: list[int]

    def __getstate__(self) -> dict[str, Any]:
        return {"body": None}


class Noted(Basket):
    def __init__(self, body: list[int]) -> None:
        super().__init__([])
        self.body = body


class Loose(msgspec.Struct, dict=True):
    lines: list[int]

    def __post_init__(self) -> None:
        self.body = self.lines


@dataclass
class Appending:
    body: list[int]


Appending.body = property(lambda self: self.kept, lambda self, body: setattr(self, "kept", [*body, 0]))


@pytest.mark.parametrize("cls", [Wrapper, Unfinished, Pickled, Noted, Loose, Appending])
def test_copy_bypasses_custom_methods(cls: Any):
    message = cls([1])
    before = list(message.body)

    got = copied(message)
    message.body.append(2)

    assert got.body == before


def test_self_copying_object_is_shared():
    @dataclass
    class Service:
        rows: list[int]

        def __copy__(self) -> Service:
            return self

    service = Service(rows := [1])

    assert copied(service) is service
    assert service.rows is rows


def test_exception_args_are_copied():
    @dataclass
    class MissingError(Exception):
        articles: list[str]

    error = MissingError(["tea"])

    got = copied(error)
    error.articles.append("milk")

    assert str(got) == "['tea']"
    assert got.args[0] is got.articles


@pytest.mark.parametrize(
    ("base", "arguments"),
    [
        (set, [{1}]),
        (deque, [[[1]], 3]),
        (OrderedDict, [{"b": [1], "a": [2]}]),
        (defaultdict, [list, {"a": [1]}]),
        (Counter, ["aab"]),
    ],
)
def test_container_constructor_is_bypassed(base: Any, arguments: list[Any]):
    class Named(base):
        def __init__(self, name: str) -> None:
            super().__init__(*arguments)
            self.name = name

    message = Named("first")
    before = repr(message)

    got = copied(message)
    message.clear()

    assert (repr(got), got.name) == (before, "first")


@pytest.mark.parametrize("make", [set, frozenset, dict.fromkeys, Counter])
def test_set_members_and_dict_keys_are_copied(make: Any):
    @dataclass
    class User:
        id: int
        roles: list[str]

        def __hash__(self) -> int:
            return hash(self.id)

    ann = User(1, ["guest"])

    got = copied(make([ann]))
    ann.roles.append("admin")

    assert User(1, ["guest"]) in got


def test_key_with_identity_hash_is_still_found():
    @dataclass(eq=False)
    class Town:
        name: str

    @dataclass(frozen=True)
    class Road:
        to: Town

    bonn = Town("Bonn")

    town, by_pair = copied([bonn, {(bonn, 1): 5}])
    by_road = copied({Road(bonn): 5})

    assert by_pair[town, 1] == 5
    assert [by_road[road] for road in by_road] == [5]


async def test_coroutine_returning_handler_gets_copies(system: ActorSystem):
    got: list[list[int]] = []

    async def note(where: list[list[int]], event: Changing) -> None:
        where.append(event.lines)

    system.event_stream.subscribe(Changing, lambda event: note(got, event))
    event = Changing([0])
    for number in range(3):
        event.lines[:] = [number]
        system.event_stream.publish(event)

    await until(lambda: len(got) == 3)
    assert got == [[0], [1], [2]]


async def test_broadcast_response_via_pid_is_copied(system: ActorSystem):
    items = [1]

    def answer(context: Context) -> None:
        if context.message == "items":
            context.send(context.sender.pid(), items)

    routees = [system.root.spawn(Props.from_function(answer)) for _ in range(2)]

    answered = await system.root.request_async(system.root.spawn(group(routees, Broadcast())), "items")
    items.append(2)

    assert answered == [1]


@pytest.mark.parametrize("base", [Changing, Model, Basket, UserDict, dict])
@pytest.mark.parametrize("method", ["__enter__", "__aenter__", "__del__"])
def test_closable_object_is_shared(base: Any, method: str):
    stream = type(base)("Stream", (base,), {method: lambda self: None, "__module__": __name__})(lines=[])

    assert copied([stream])[0] is stream


def test_multidict_keeps_all_values():
    class Form(dict):
        def __setitem__(self, key, value):
            super().__setitem__(key, [value])

        def items(self):
            return [(key, values[0]) for key, values in super().items()]

        def __copy__(self):
            return Form({key: list(values) for key, values in super().items()})

    files = [Connection(), Connection()]

    assert copied(Form(files=files))["files"] == files


def test_read_only_dict_values_are_copied():
    class ReadOnly(dict):
        def __setitem__(self, key, value):
            raise TypeError("it can't change")

        def __reduce__(self):
            return ReadOnly, (dict(self),)

    got = copied(ReadOnly(sizes=(sizes := [1])))
    sizes.append(2)

    assert got == {"sizes": [1]}


@pytest.mark.parametrize("base", [list, deque])
def test_list_copy_triggers_no_mutation_hook(base: Any):
    changes = []

    class Watched(base):
        def __setitem__(self, place, item):
            changes.append(place)
            super().__setitem__(place, item)

    got = copied(Watched([sizes := [1]]))
    sizes.append(2)

    assert (list(got), changes) == ([[1]], [])


def test_dict_rejecting_keys_is_shared_with_warning(caplog: pytest.LogCaptureFixture):
    @dataclass(eq=False)
    class Key:
        sizes: list[int]

    class ReadOnly(dict):
        def clear(self):
            raise TypeError("it can't change")

    message = ReadOnly({Key([1]): 1})

    assert copied(message) == message
    assert "cannot be copied" in caplog.text


@pytest.mark.parametrize("items", [[[1]], {0: [1]}], ids=["list", "dict"])
def test_self_copying_container_is_shared(items: Any):
    shared = type("Shared", (type(items),), {"__copy__": lambda self: self})(items)

    assert copied(shared) is shared
    assert shared[0] is items[0]


@pytest.mark.parametrize("make", [lambda lines: type("Row", (tuple,), {})(["a", lines]), lambda x: Pair("a", x)])
def test_tuple_subclass_is_deep_copied(make: Any):
    row = make([1])

    got = copied(row)
    row[1].append(2)

    assert (type(got), got) == (type(row), ("a", [1]))


def test_named_tuple_subclass_keeps_attributes():
    class NotedPair(Pair):
        pass

    pair = NotedPair("a", ())
    pair.notes = ["first"]

    got = copied(pair)
    pair.notes.append("second")

    assert got.notes == ["first"]


def test_stdlib_tuple_is_shared_silently(caplog: pytest.LogCaptureFixture):
    moment = datetime.date(2026, 1, 1).timetuple()

    assert copied(moment) is moment
    assert not caplog.text


@pytest.mark.filterwarnings("ignore:Core Pydantic V1")
@pytest.mark.parametrize("module", ["pydantic", "pydantic.v1"])
def test_model_keeps_private_attributes_and_fields_set(module: str):
    models = pytest.importorskip(module)

    class Cart(models.BaseModel):
        lines: list
        note: str = ""
        _seen: list = models.PrivateAttr(default_factory=list)

    cart = Cart(lines=[1])

    got = copied(cart)
    cart.lines.append(2)
    cart._seen.append(2)
    cart.note = "later"

    assert (got.lines, got._seen, got.note) == ([1], [], "")
    assert (got.model_fields_set if module == "pydantic" else got.__fields_set__) == {"lines"}


def test_struct_class_is_shared(caplog: pytest.LogCaptureFixture):
    class Row(msgspec.Struct):
        name: str

    assert copied(Row) is Row
    assert copied(("load", Row)) == ("load", Row)
    assert copied({Row: [Row]}) == {Row: [Row]}
    assert not caplog.text


class SlottedList(list):
    __slots__ = ("notes",)


class Settings(ChainMap):
    pass


@pytest.mark.parametrize("cls", [SlottedList, Settings])
def test_extra_container_state_is_copied(cls):
    sent = cls()
    sent.notes = [1]

    came = copied(sent)
    sent.notes.append(2)

    assert came.notes == [1]


def test_user_dict_view_is_copied():
    sent = UserDict(a=[1])

    came = copied(sent.values())
    sent["a"].append(2)

    assert list(came) == [[1]]


def test_struct_post_init_state_is_copied():
    class Indexed(msgspec.Struct, frozen=True, dict=True):
        def __post_init__(self):
            self.__dict__["index"] = [1]

    came = copied(sent := Indexed())
    sent.index.append(2)

    assert came.index == [1]


def test_namespace_is_deep_copied():
    message = SimpleNamespace(items=[1])

    copy = copied(message)
    message.items.append(2)

    assert copy == SimpleNamespace(items=[1])


def test_namespace_constructor_is_bypassed():
    class Order(SimpleNamespace):
        def __init__(self, items):
            super().__init__(items=items)

    message = Order([1])

    copy = copied(message)
    message.items.append(2)

    assert (type(copy), copy.items) == (Order, [1])


@pytest.mark.parametrize("mapping", [dict, OrderedDict, UserDict, ChainMap])
async def test_headers_of_any_class_are_copied(system: ActorSystem, mapping):
    got = []

    async def note(context):
        if isinstance(context.message, int):
            await asyncio.sleep(0)
            got.append(context.headers["number"])

    receiver, headers = system.root.spawn(Props.from_function(note)), mapping()
    for number in range(3):
        headers["number"] = str(number)
        system.root.send(receiver, number, headers)
    await until(lambda: len(got) == 3)

    assert got == ["0", "1", "2"]


def test_protobuf_containers_are_copied():
    file, prices = FileDescriptorProto(dependency=["a"], message_type=[{"name": "Order"}]), ProtobufStruct()
    prices["tea"] = 3

    names, types, fields = copied((file.dependency, file.message_type, prices.fields))
    file.dependency.append("b")
    file.message_type[0].name = "changed"
    prices["tea"] = 4

    assert (list(names), types[0].name, fields["tea"].number_value) == (["a"], "Order", 3)


def test_frozen_deque_dataclass_is_copied():
    @dataclass(frozen=True)
    class Rows(deque):
        title: str

    rows = Rows("open")
    rows.append(1)

    new = copied(rows)
    rows.clear()

    assert (new.title, list(new)) == ("open", [1])


@pytest.mark.parametrize("frozen", [False, True])
def test_bytearray_dataclass_is_copied(frozen):
    @dataclass(frozen=frozen)
    class Packet(bytearray):
        tags: list[str]

    packet = Packet(["new"])
    packet.extend(b"abc")

    new = copied(packet)
    packet.clear()
    packet.tags.clear()

    assert (new.tags, bytes(new)) == (["new"], b"abc")
