"""A call runs once per idempotency key and activation, and all duplicates get the same response."""

import asyncio
import re
from array import array
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from datetime import timedelta, timezone
from decimal import Decimal
from types import MappingProxyType
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from google.protobuf.descriptor_pb2 import UninterpretedOption
from structlog.testing import capture_logs

from dbgrains.actor.process import ReplyTo, is_abandoned
from dbgrains.core.activation.idempotency import deduplication as idempotency
from dbgrains.core.activation.idempotency.deduplication import CacheSettings, IdempotencyCache
from dbgrains.core.activation.idempotency.keyed_run import JOB_KEY_PREFIX
from dbgrains.core.grains.idempotency_key import KEY_CHARACTERS_MAX, check_key
from dbgrains.core.grains.protobuf import _Request
from dbgrains.core.messaging.digest import digest_of
from dbgrains.errors import (
    ActorFailedError,
    ConfigError,
    FencedError,
    GrainError,
    NoReplyError,
    NotHereError,
    Outcome,
    OverloadedError,
)
from dbgrains.remote.serializer import Serializers


class Caller(ReplyTo):
    def __init__(self) -> None:
        self.got: object = None
        self.gone = False

    def reply(self, message, headers=None):
        self.got = message

    def fail(self, error):
        self.got = error

    @property
    def abandoned(self):
        return self.gone


class Book(IdempotencyCache):
    def __init__(self, count_max: int = 2) -> None:
        self.time = 0.0
        self.timers: list[tuple[float, Callable[[], None]]] = []
        super().__init__(
            CacheSettings(count_max, 10.0, lambda: self.time, lambda *timer: self.timers.append(timer)),
            pytest.fail,
            on_empty=lambda: None,
        )


@pytest.fixture
def book() -> Book:
    return Book()


def test_duplicate_gets_first_reply(book):
    first, second = Caller(), Caller()
    book.enter("k", first).reply("done")

    assert book.enter("k", second) is None
    assert (first.got, second.got) == ("done", "done")


def test_callers_get_separate_copies_of_reply(book):
    first, joined, late = Caller(), Caller(), Caller()
    run = book.enter("k", first)
    book.enter("k", joined)
    run.reply(["done"])

    first.got.append("read")
    book.enter("k", late)
    late.got.append("read too")
    book.enter("k", again := Caller())

    assert (joined.got, again.got) == (["done"], ["done"])


def test_duplicate_joins_running_call(book):
    first, second = Caller(), Caller()
    run = book.enter("k", first)
    assert book.enter("k", second) is None
    assert second.got is None

    run.reply("done")
    run.reply("again")

    assert (first.got, second.got) == ("done", "done")


def test_error_is_replayed(book):
    error = ActorFailedError("no", type_name="E", text="")
    book.enter("k", Caller()).fail(error)
    second = Caller()

    assert book.enter("k", second) is None
    assert str(second.got) == str(error)
    assert second.got is not error


def test_unstarted_call_is_not_cached(book):
    first, joined = Caller(), Caller()
    run = book.enter("k", first)
    book.enter("k", joined)
    run.fail(NotHereError("stopped"))

    assert isinstance(first.got, NotHereError)
    assert isinstance(joined.got, NotHereError)
    assert book.enter("k", Caller()) is not None


def test_replies_expire(book):
    book.enter("k", Caller()).reply("done")
    book.time = 11.0

    assert book.enter("k", Caller()) is not None
    assert len(book) == 1


def test_replies_expire_without_further_calls(book):
    book.enter("running", Caller())
    book.enter("k", Caller()).reply("done")

    [(delay_s, forget)] = book.timers
    book.time = delay_s + 1
    forget()

    assert len(book) == 1
    assert len(book.timers) == 1


def test_key_reuse_with_other_arguments_is_rejected(book):
    other = Caller()
    run = book.enter("k", Caller(), digest=(b"tea",))

    assert book.enter("k", other, digest=(b"milk",)) is None
    run.reply("done")

    assert isinstance(other.got, GrainError)
    assert (other.got.code, other.got.outcome) == ("idempotency_key_reused", Outcome.REJECTED)


def test_transient_failure_can_be_retried(book):
    book.enter("k", Caller()).fail(GrainError("away", type_name="StorageUnavailableError"))

    assert book.enter("k", Caller()) is not None


def test_unknown_outcome_is_not_retried(book):
    book.enter("k", Caller()).fail(FencedError("its lease is gone"))
    second = Caller()

    assert book.enter("k", second) is None
    assert isinstance(second.got, FencedError)


def test_oldest_large_replies_are_evicted_but_keys_stay(book, monkeypatch):
    monkeypatch.setattr(idempotency, "REPLY_BYTES_MAX", 10)
    for key in "ab":
        book.enter(key, Caller()).reply(b"123456")
    first, second = Caller(), Caller()

    assert book.enter("a", first) is book.enter("b", second) is None
    assert isinstance(first.got, NoReplyError) and first.got.outcome is Outcome.RAN
    assert second.got == b"123456"


def test_running_calls_do_not_evict_replies(book):
    for key in ("oldest", "older", "newest"):
        book.enter(key, Caller()).reply(key)
    book.enter("running", Caller())
    book.enter("running too", Caller())

    assert book.enter("older", again := Caller()) is None
    assert again.got == "older"


def test_oldest_finished_run_is_evicted(book):
    for key in ("oldest", "older", "newest"):
        book.enter(key, Caller()).reply(key)

    assert book.enter("oldest", Caller()) is not None


def test_concurrent_runs_are_limited(book):
    book.enter("running", Caller())
    book.enter("ended", Caller()).reply("done")

    assert book.enter("third", Caller()) is not None
    assert book.enter("running", Caller()) is None
    refused = Caller()
    assert book.enter("fourth", refused) is None
    assert isinstance(refused.got, OverloadedError)


def test_long_abandoned_runs_are_evicted(book):
    book.enter("never", Caller(), 5.0)
    book.enter("slow", Caller(), 5.0)
    book.enter("slow", Caller(), 100.0)

    book.time = 14.0
    assert book.enter("early", Caller()) is None
    book.time = 15.0
    assert book.enter("new", Caller()) is not None
    assert book.enter("slow", joined := Caller()) is None
    assert joined.got is None


def test_waiting_call_survives_mass_deactivation(book):
    run = book.enter("k", caller := Caller())
    for _ in range(2_000):
        book.close()
        book = Book()
        run = book.enter("k", run)

    assert not run.abandoned
    run.reply("done")

    assert book.enter("k", again := Caller()) is None
    assert (caller.got, again.got) == ("done", "done")


def test_short_runs_do_not_evict_long_run():
    book = Book(count_max=4)
    run = book.enter("long", Caller(), 5.0)
    book.time = 20.0
    for number in range(10):
        book.enter(f"short {number}", Caller()).reply("done")

    assert book.enter("long", again := Caller()) is None
    run.reply("at last")

    assert again.got == "at last"


def test_full_cache_of_long_runs_admits_new_calls():
    book = Book(count_max=4)
    runs = [book.enter(f"long {number}", Caller(), 5.0) for number in range(4)]
    book.time = 20.0
    book.enter("new", Caller()).reply("done")

    assert book.enter("long 0", during := Caller()) is None
    for run in runs:
        run.reply("at last")
    assert book.enter("long 1", after := Caller()) is None

    assert (during.got, after.got, len(book)) == ("at last", "at last", 4)


@attrs.define
class Private:
    _amount: int


@dataclass
class Pay:
    what: object


@dataclass
class Refund:
    what: object


class Plain:
    def __init__(self, amount: int) -> None:
        self.amount = amount


@dataclass(slots=True)
class DeclinedError(Exception):
    code: int


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@pytest.mark.parametrize(
    "make",
    [
        lambda number: {number: "tea"},
        lambda number: {number, "tea"},
        lambda number: 2**70 + number,
        lambda number: Pay(array("i", [number])),
        lambda number: Pay(range(number)),
        lambda number: Pay(complex(1, number)),
        lambda number: Pay(("1", Decimal(1))[number]),
        lambda number: Pay((UUID(int=1), str(UUID(int=1)))[number]),
        lambda number: OrderedDict.fromkeys(("ab", "ba")[number]),
        lambda number: f"\udc80{number}",
        lambda number: Pay((Pay, Refund)[number](5)),
        lambda number: Pay([number, asyncio.Event()]),
        lambda number: Login(password=str(number)),
        lambda number: Pay(re.compile(str(number))),
        lambda number: Pay(ValueError(number)),
        lambda number: Pay(FileNotFoundError(2, "not found", f"{number}.csv")),
        lambda number: Pay(DeclinedError(code=number)),
        lambda number: Pay(timezone(timedelta(hours=number))),
        lambda number: Pay(slice(number)),
        lambda number: Pay((Pay, Refund)[number]),
        lambda number: Pay(MappingProxyType({"amount": number})),
        Private,
        Plain,
    ],
)
def test_only_equal_messages_share_digest(make):
    assert digest_of([make(0)]) == digest_of([make(0)]) != digest_of([make(1)])


def test_digest_distinguishes_same_named_classes():
    order, invoice, other = (make_dataclass("Created", [name]) for name in ("order_id", "invoice_id", "order_id"))
    other.__module__ = "shipping"

    assert len({digest_of([cls(7)]) for cls in (order, invoice, other)}) == 3
    assert len({digest_of([Pay(cls(7))]) for cls in (order, invoice, other)}) == 3


def test_registered_digest_uses_tag_not_module():
    def digest(module: str, tag: str) -> str | None:
        line = msgspec.defstruct("Line", [("name", str)], module=module, tag=tag)
        order, serializers = msgspec.defstruct("Order", [("line", line)], module=module), Serializers()
        serializers.register(order, "Order")
        return digest_of([order(line("tea"))], serializers)

    assert digest("__main__", "bought") == digest("shop", "bought") != digest("shop", "returned")


def test_unregistered_digest_depends_on_module():
    one, other = (msgspec.defstruct("Cancel", [("id", int)], module=module) for module in ("orders", "shipping"))

    assert digest_of([one(7)], Serializers()) != digest_of([other(7)], Serializers())


def test_digest_allows_missing_required_field():
    part = UninterpretedOption.NamePart(name_part="a").SerializePartialToString()

    assert _Request("Shelf.Put", UninterpretedOption.NamePart).normalized(part) == (part, b"")


def test_digest_covers_plain_objects_despite_codec():
    serializers = Serializers()
    serializers.register(Pay, encode=msgspec.json.Encoder(enc_hook=vars).encode, decode=msgspec.json.decode)

    first, same, other = (digest_of([Pay(Plain(number))], serializers) for number in (0, 0, 1))

    assert first == same != other


def test_digest_warns_once_of_uncompared_object():
    class Basket:
        pass

    with capture_logs() as logs:
        digest_of([Pay(Basket())])
        digest_of([Pay(Basket())])

    assert [one["type"].rpartition(".")[2] for one in logs] == ["Basket"]


def test_digest_warns_of_opaque_object():
    with capture_logs() as logs:
        digest_of([Pay({"tea": 1}.keys())])

    assert [one["type"] for one in logs] == ["builtins.dict_keys"]


@pytest.mark.parametrize("name", ["what", "no_field"])
def test_digest_warns_of_cycles_and_extra_attributes(name):
    message = type(f"Pay_{name}", (Pay,), {})(1)
    setattr(message, name, message if name == "what" else 2)

    with capture_logs() as logs:
        digest_of([message])

    assert [one["type"].rpartition(".")[2] for one in logs] == [f"Pay_{name}"]


def test_digest_warns_of_list_with_attributes():
    message = type("Page", (list,), {})([1])
    message.number = 2

    with capture_logs() as logs:
        digest_of([message])

    assert [one["type"].rpartition(".")[2] for one in logs] == ["Page"]


def test_digest_ignores_instance_of_bound_method():
    results = []
    before = digest_of([Pay(results.append)])

    results.append(1)

    assert digest_of([Pay(results.append)]) == before


def test_digest_ignores_dict_and_set_order():
    assert digest_of([{1: {0, 8}, "b": 2}]) == digest_of([{"b": 2, 1: {8, 0}}]) is not None


def test_run_is_abandoned_after_last_caller_leaves(book):
    first, second = Caller(), Caller()
    run = book.enter("k", first)
    book.enter("k", second)

    first.gone = True
    assert not run.abandoned
    second.gone = True
    assert run.abandoned


def test_run_is_abandoned_after_last_deadline(book):
    run = book.enter("k", Caller(), 1.0)
    book.enter("k", Caller(), 2.0)

    book.time = 1.5
    assert not run.abandoned
    book.time = 2.0
    assert run.abandoned


@pytest.mark.parametrize("key", ["", "a\nb", "x" * (KEY_CHARACTERS_MAX + 1)])
def test_unserializable_key_is_rejected(key):
    with pytest.raises(ConfigError, match="idempotency_key"):
        check_key(key)


def test_key_must_be_string():
    with pytest.raises(TypeError, match="idempotency_key must be str, got int"):
        check_key(1)


def test_run_scoped_key_deduplicates_only_in_flight(book):
    first, second = Caller(), Caller()
    key = f"{JOB_KEY_PREFIX}x"
    run = book.enter(key, first)
    assert book.enter(key, second) is None

    run.reply("done")

    assert (first.got, second.got) == ("done", "done")
    assert book.enter(key, Caller()) is not None


def test_cancelled_outbox_call_is_redelivered_as_new_run(book):
    first, second = Caller(), Caller()
    withdrawn = book.enter(f"{JOB_KEY_PREFIX}k", first)
    withdrawn.queued()
    first.gone = True

    again = book.enter(f"{JOB_KEY_PREFIX}k", second)

    withdrawn.begins()  # as a call that has waited for a @readonly method does
    assert is_abandoned(withdrawn, None, 0.0)
    again.reply("done")
    assert second.got == "done"
