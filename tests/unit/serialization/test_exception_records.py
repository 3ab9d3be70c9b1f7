"""Any exception can be recorded, and its copy has its class, text and cause."""

import gc
import json
import subprocess
import sys
import traceback
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from http import HTTPStatus
from importlib import import_module
from pathlib import Path
from random import Random
from urllib.error import URLError
from uuid import UUID

import msgspec
import pydantic
import pytest
from django.core.exceptions import ValidationError
from django.utils.functional import lazystr
from sqlalchemy.exc import IntegrityError

from dbgrains import ClusterStateError, GrainError
from dbgrains.errors.failure_text import cut_text, text_of
from dbgrains.serialization.exceptions.failure_copy import decode_failure
from dbgrains.serialization.exceptions.failure_record import Failure
from dbgrains.serialization.exceptions.recorder import DEPTH_MAX, encode_failure
from dbgrains.util.subclasses import subclasses_of

STANDARD_MODULES = """builtins asyncio concurrent.futures configparser decimal email.errors http.client json pickle re
shutil smtplib socket sqlite3 ssl subprocess tarfile tomllib urllib.error xml.etree.ElementTree xmlrpc.client zipfile"""

LIBRARY_MODULES = """aiohttp asyncpg botocore.exceptions celery.exceptions cryptography.x509 django.core.exceptions
django.db fastapi grpc httpx jinja2 msgspec psycopg pydantic redis requests sqlalchemy.exc urllib3 werkzeug yaml"""

VALUES = [2, 1.5, 2**70, None, "", "no such order", "Ada \ud83d", "x" * 20_000, b"\xff", (1, 2), {"a": ["\udc80"]}]
OBJECTS = [object(), Decimal(1), KeyError("inner"), [OSError(2, "missing", "a.txt")]]


def copy_of(error):
    return decode_failure(encode_failure(error))


def random_error(cls, draw):
    """Call the constructor with random arguments. If it takes none of them, skip it, as unpickling does."""
    for count in draw.sample(range(6), 6):
        with suppress(Exception):
            return cls(*draw.choices(VALUES + OBJECTS, k=count))
    with suppress(TypeError):
        return cls.__new__(cls)
    return None


def check_copies(modules, seed, count):
    """Check one error each of `count` random classes, and return the number that could be created."""
    packages = {import_module(name).__name__.partition(".")[0] for name in modules.split()}
    classes = {cls for cls in subclasses_of(Exception) if cls.__module__.partition(".")[0] in packages}
    draw, checked = Random(seed), 0
    for cls in draw.sample(sorted(classes, key=repr), count):
        if not isinstance(error := random_error(cls, draw), Exception):
            continue
        BaseException.__cause__.__set__(error, cause := ValueError(draw.choice(VALUES)))

        copy = copy_of(error)

        assert str(copy)[:4000] == cut_text(text_of(error))[:4000], cls
        assert cut_text(str(copy.__cause__))[:4000] == cut_text(str(cause))[:4000], cls
        assert type(copy).__name__ == type(error).__name__, cls
        assert isinstance(repr(copy), str) and traceback.format_exception(copy)
        checked += 1
    return checked


@pytest.mark.filterwarnings("ignore")
def test_errors_of_standard_library_keep_text_and_cause(seed):
    assert check_copies(STANDARD_MODULES, seed, 60) > 50

    gc.collect()  # an HTTPError warns that it cannot close its random file


@pytest.mark.slow
def test_errors_of_libraries_keep_text_and_cause(seed):
    """In another process, because these imports would slow down the copies of all later tests."""
    subprocess.run([sys.executable, "-W", "ignore", __file__, str(seed)], check=True)


def test_copy_has_the_class_that_its_module_has_now(monkeypatch):
    old, new = (type("RefusedError", (Exception,), {"__module__": __name__}) for _ in range(2))
    monkeypatch.setitem(globals(), "RefusedError", new)

    assert type(copy_of(old("no"))) is new


def test_error_that_only_journals_have_keeps_its_class():
    names = ["FeatureUnavailableError", "ClusterStateError", "DbgrainsError"]
    record_of_0_5_0 = {
        "classes": [*(f"dbgrains.errors.{name}" for name in names), "builtins.Exception"],
        "text": "find: retry later",
        "args": ["find: retry later"],
        "attributes": {},
        "outcome": "not_started",
    }

    copy = decode_failure(msgspec.msgpack.encode(record_of_0_5_0))

    assert isinstance(copy, ClusterStateError)
    assert (repr(copy), copy.retryable) == ("FeatureUnavailableError('find: retry later')", True)


def test_class_that_its_module_lacks_is_found():
    class LocalError(Exception):
        pass

    assert type(copy_of(LocalError("no"))) is LocalError


class LimitError(Exception):
    def __str__(self):
        return f"{self.args[0]} is above {self.args[1]!r}"


PRINTING_OBJECTS = {
    "uuid": KeyError(UUID(int=7)),
    "tuple": KeyError(("eu", 7)),
    "enum": KeyError(HTTPStatus.GONE),
    "set": KeyError(frozenset({1})),
    "pair": ValueError("outside", (1, 2)),
    "path": FileNotFoundError(2, "missing", Path("label.pdf")),
    "own text": LimitError(Decimal(2), Decimal(1)),
    "row": IntegrityError("INSERT", (1, "ada"), ValueError("duplicate")),
    "named row": IntegrityError("INSERT", {"id": UUID(int=7)}, ValueError("duplicate")),
    "rows": IntegrityError("INSERT", [(UUID(int=n),) for n in range(30)], ValueError("duplicate"), ismulti=True),
}


@pytest.mark.parametrize("error", PRINTING_OBJECTS.values(), ids=PRINTING_OBJECTS)
def test_error_that_prints_objects_keeps_class_and_text(error):
    copy, record = copy_of(error), encode_failure(ExceptionGroup("all", [error]))

    for one in (copy, copy_of(copy), decode_failure(record).exceptions[0]):
        assert (type(one), str(one)) == (type(error), str(error))
    # 0.7.0 stored this form while a member ran 0.6.0.
    mixed = msgspec.structs.replace(msgspec.msgpack.decode(record, type=Failure), uses_printed=False)
    assert type(decode_failure(msgspec.msgpack.encode(mixed)).exceptions[0]) is not type(error)


def test_printed_enum_can_be_compared():
    assert copy_of(KeyError(HTTPStatus.GONE)).args == (HTTPStatus.GONE,)


def test_record_has_no_object_that_the_text_hides():
    error = LimitError(Decimal(2), Decimal(1), Path("secret"))
    lookup = error.__cause__ = KeyError(UUID(int=7))
    lookup.login = ("secret", object())

    assert b"secret" not in encode_failure(error)
    assert not hasattr(copy_of(lookup), "login")


def test_os_error_keeps_file_name():
    copy = copy_of(FileNotFoundError(2, "No such file", "label.pdf"))

    assert (type(copy), copy.errno, copy.filename) == (FileNotFoundError, 2, "label.pdf")


def test_error_keeps_the_errors_in_it():
    copy = copy_of(ExceptionGroup("two", [URLError(TimeoutError("slow")), KeyError(1)]))

    assert [type(one) for one in copy.exceptions] == [URLError, KeyError]
    assert repr(copy.exceptions[0].reason) == "TimeoutError('slow')"


def test_large_data_is_omitted():
    error = ConnectionError("no JSON")
    error.__cause__ = json.JSONDecodeError("Expecting value", "<p>" * 50_000, 0)
    error.rows = list(range(30_000))

    copy = copy_of(error)

    assert len(encode_failure(error)) < 1000
    assert (type(copy.__cause__), str(copy.__cause__)) == (json.JSONDecodeError, str(error.__cause__))


def test_many_errors_are_not_large_data():
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(list[int]).validate_python(["many"] * 400)

    copy = copy_of(ExceptionGroup("all", [raised.value, *(KeyError(number) for number in range(400))]))

    assert (copy.exceptions[0].error_count(), len(copy.exceptions)) == (400, 401)


def test_pydantic_error_lists_its_errors():
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(dict[str, int]).validate_python({"quantity": "many"})

    copy = copy_of(raised.value)

    assert isinstance(copy, pydantic.ValidationError)
    assert (str(copy), copy.errors()) == (str(raised.value), raised.value.errors(include_url=False))


@pytest.mark.parametrize(
    "error",
    [
        ValidationError("too long"),
        ValidationError(lazystr("at most %(limit)s"), params={"limit": 3}),
        ValidationError("at most %(limit)s", params={"limit": Decimal("1.5")}),
        ValidationError(["too long", "100% wrong"]),
        ValidationError({"name": ["too long", ValidationError(lazystr("taken"), code="unique")], "age": "missing"}),
    ],
    ids=["text", "lazy", "parameters", "list", "fields"],
)
def test_django_error_has_its_messages(error):
    copy = copy_of(error)

    assert (type(copy), copy.messages, str(copy)) == (ValidationError, error.messages, str(error))
    assert getattr(copy, "message_dict", None) == getattr(error, "message_dict", None)


def test_lone_surrogates_are_escaped():
    copy = copy_of(GrainError("no \ud83d", details={"name": "\ud83d"}))

    assert (str(copy), copy.text, copy.details) == (r"no \ud83d", r"no \ud83d", {"name": r"\ud83d"})


def test_frozen_error_keeps_its_cause():
    @dataclass(frozen=True)
    class FrozenError(Exception):
        order: int

    with pytest.raises(FrozenError) as raised:
        raise FrozenError(17) from KeyboardInterrupt()

    copy = copy_of(raised.value)

    assert (copy.order, type(copy.__cause__)) == (17, KeyboardInterrupt)


@pytest.mark.parametrize(("length", "expected"), [(1, 1), (2, 2), (2000, DEPTH_MAX + 1)])
def test_circular_chain_of_causes_ends(length, expected):
    errors = [ValueError(number) for number in range(length)]
    for error, cause in zip(errors, errors[1:] + errors[:1], strict=True):
        error.__cause__ = cause

    chain = [copy_of(errors[0])]
    while chain[-1].__cause__ is not None:
        chain.append(chain[-1].__cause__)

    assert [one.args for one in chain] == [(number,) for number in range(expected)]


if __name__ == "__main__":
    assert check_copies(LIBRARY_MODULES, int(sys.argv[1]), 400) > 350
