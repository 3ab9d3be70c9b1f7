"""The file format of `dbgrains export`: JSON lines, which other tools can read too.

    {"dbgrains_export": 2, "cluster": "shop", "kind": ""}
    {"kind": "cart", "identity": "ada", "version": 7, "values": {"total": "Kg=="}, "maps": {"lines": [["dGVh", "Aw"]]}}
    {"topic": "orders", "epoch": 1798680000000, "subscribers": {"grain:cart/ada": "at_least_once"}}
    {"grains": 1, "digest": "9f86d0...", "topics": 1}

Values, map keys and map values are the stored bytes in base64. A grain with large maps spans several lines, and all but
the last have `more` set. The last line of the file has the digest of the preceding lines, which detects truncation and
edits. The digest ignores what editors and file transfers add: a byte order mark, CRLF line endings and blank lines.
"""

import codecs
import hashlib
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

import msgspec

from dbgrains.errors import ConfigError
from dbgrains.model.identity import check_topic, key_form, name_digest
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscription import TopicSubscription, subscription_of

FORMAT: Final = 2

FORMAT_WITHOUT_TOPICS: Final = 1

MB: Final = 1_000_000

LINE_MB_MAX: Final = 128
"""Default limit for a line. A line has all `State` values of a grain in base64, and each may have 32 MB."""

_HEAD_BYTES_MAX: Final = 65_536

_OPEN_FLAGS: Final = os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0)

_OWNER_ONLY: Final = 0o600

_TOPIC_START: Final = b'{"topic":'


class Head(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first line."""

    dbgrains_export: int
    """The version of the format."""
    cluster: str
    kind: str = ""
    """The kind whose grains are in the file; empty for all."""
    source: str = ""
    """The source database. Resuming an export from another source would omit data of the first grains."""
    prefix: str = ""
    """The start of the identities that are in the file."""


class ExportedReminder(msgspec.Struct, frozen=True):
    """A reminder or an outbox call."""

    name: str
    due_us: int
    plan: str
    progress: str


class ExportedGrain(msgspec.Struct, frozen=True, omit_defaults=True):
    """A grain, or a part of one."""

    kind: str
    identity: str
    version: int = 0
    """The version of the stored record, which counts its writes."""
    values: dict[str, bytes] = {}
    maps: dict[str, list[tuple[bytes, bytes]]] = {}
    """Entries of maps and lists."""
    reminders: list[ExportedReminder] = []
    readable: dict[str, Any] = {}
    """The values and entries of this part as JSON, if the export had the application's types. An import ignores it."""
    errors: dict[str, str] = {}
    """The reason for each value in `readable` that does not load, by its path."""
    more: bool = False
    """True if the next line has more of the same grain."""


class ExportedBatch(msgspec.Struct, frozen=True):
    """A `StoredBatch`. A `count` of 0 marks the end of a log that has expired."""

    last: Position
    count: int
    at_ms: int
    data: bytes


class ExportedTopic(msgspec.Struct, frozen=True, omit_defaults=True):
    """A part of a topic. The first has the subscribers, and the following ones have the retained messages."""

    topic: str
    epoch: int
    """The epoch under which an import writes."""
    sequence: int = 0
    """The last sequence number, if the topic was deactivated gracefully."""
    active: bool = False
    """True if the topic may have undelivered messages, so that a member must activate it."""
    subscribers: dict[str, str] = {}
    """The guarantee of each subscriber, by its key."""
    positions: dict[str, Position] = {}
    batches: list[ExportedBatch] = []

    def __post_init__(self) -> None:
        """Reject invalid names while the file is checked, before anything is imported."""
        check_topic(self.topic)
        self.subscriptions()

    def subscriptions(self) -> list[TopicSubscription]:
        return [subscription_of(key, guarantee) for key, guarantee in self.subscribers.items()]


class End(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last line."""

    grains: int
    digest: str
    left_out: list[str] = []
    """Grains that are not in the file, because they changed during every attempt to read them."""
    topics: int = 0
    schemas: dict[str, bytes] = {}
    """The entries of the source's schema record."""


class ExportWriter:
    """Writes an export file that only its owner can read. Raises ConfigError if it cannot be written.

    An unfinished file is resumed, or rewritten from the start with `resumes=False`. Topics are always rewritten.
    """

    def __init__(self, path: Path, head: Head, *, resumes: bool = True) -> None:
        self._path = path
        self._digest = hashlib.sha256()
        self._names: set[bytes] = set()
        """Digests of the exported grains' names. A million of them take at most 100 MB."""
        self.topics: set[str] = set()
        with self._writing():
            self._file: BinaryIO = os.fdopen(os.open(path, _OPEN_FLAGS, _OWNER_ONLY), "r+b")
        try:
            self._resume(head, keeps_grains=resumes)
            self.is_private: Final = _make_private(path)  # only now, so that a rejected file stays unchanged
            """False if other users can still access the file, because its permissions cannot be changed."""
        except BaseException:
            self._file.close()
            raise

    @property
    def count(self) -> int:
        """The number of grains in the file."""
        return len(self._names)

    def has(self, grain: str) -> bool:
        """True if the file contains this grain. The name is in `key_form`."""
        return name_digest(grain) in self._names

    def write(self, grain: ExportedGrain) -> None:
        """Write a grain, or a part of one."""
        self._write(grain)
        if not grain.more:
            self._names.add(name_digest(key_form(grain.kind, grain.identity)))

    def write_topic(self, part: ExportedTopic) -> None:
        """Write a part of a topic. Topics follow all grains."""
        self._write(part)
        self.topics.add(part.topic)

    def checkpoint(self) -> tuple[int, Any]:
        """The current end of the file, for `roll_back_to`."""
        return self._file.tell(), self._digest.copy()

    def roll_back_to(self, checkpoint: tuple[int, Any]) -> None:
        """Discard everything that was written after `checkpoint`."""
        with self._writing():
            self._file.seek(checkpoint[0])
            self._file.truncate()
        self._digest = checkpoint[1].copy()

    def finish(self, left_out: Sequence[str] = (), schemas: Mapping[str, bytes] | None = None) -> None:
        self._write(End(self.count, self._digest.hexdigest(), list(left_out), len(self.topics), dict(schemas or {})))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._writing():
            self._file.close()

    def _write(self, line: msgspec.Struct) -> None:
        text = msgspec.json.encode(line) + b"\n"
        with self._writing():
            self._file.write(text)
        self._digest.update(text)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise ConfigError(
                f"{self._path} can't be written: {error.strerror}. Fix that, and repeat the export"
            ) from error

    def _resume(self, head: Head, *, keeps_grains: bool) -> None:
        """Read an interrupted export, and continue after its last complete grain, or else after its first line.

        An export ends with a digest of all its lines. So this hashes the lines that it reads, and a checkpoint has both
        a position in the file and the digest up to there.
        """
        first = self._file.readline(_HEAD_BYTES_MAX)
        is_head_unfinished = msgspec.json.encode(head).startswith(first)  # also true for an empty file
        if is_head_unfinished:
            self.roll_back_to((0, self._digest))
            self._write(head)
            return
        if (found := _head(self._path, first)) != head:
            raise ConfigError(f"{self._path}: this is an export of {_described(found)}; expected another file name")
        self._digest.update(_normalized(first.removeprefix(codecs.BOM_UTF8)))
        resume_point = self.checkpoint()
        while (line := self._file.readline()).endswith(b"\n"):
            if line.startswith(_TOPIC_START):  # topics are always exported again
                continue
            if (part := _decoded(line, ExportedGrain)) is None:
                raise ConfigError(f"{self._path}: this export is complete; expected another file name")
            self._digest.update(_normalized(line))
            if keeps_grains and not part.more:  # a large grain has several lines, and this is its last
                self._names.add(name_digest(key_form(part.kind, part.identity)))
                resume_point = self.checkpoint()
        self.roll_back_to(resume_point)  # truncates the file, and restores the digest


def _make_private(path: Path) -> bool:
    """Restrict a file to its owner, and return False if that fails. Skips devices, such as /dev/null."""
    try:
        if path.is_file():
            path.chmod(_OWNER_ONLY)
    except OSError:
        return False
    return True


def check_export(path: Path, line_mb_max: int = LINE_MB_MAX) -> tuple[Head, End]:
    """Validate a whole file, and return its first and its last line.

    Raises ConfigError if the file is truncated, was edited, is not an export, or comes from a newer version.
    """
    digest, end = hashlib.sha256(), None
    with path.open("rb") as file:
        first = file.readline(_HEAD_BYTES_MAX)
        head = _head(path, first)
        digest.update(_normalized(first.removeprefix(codecs.BOM_UTF8)))
        for number, line in _lines(file, path, line_mb_max):
            if end is not None:
                raise ConfigError(f"{path}: line {number} follows the end of the export. Nothing was imported")
            if line.startswith(b'{"grains":'):
                if (end := _decoded(line, End)) is None:
                    break
            elif _decoded(line, ExportedTopic if line.startswith(_TOPIC_START) else ExportedGrain) is not None:
                digest.update(_normalized(line))
            elif line.endswith(b"\n"):  # otherwise the file is truncated
                raise ConfigError(
                    f"{path}: line {number} is not an exported grain or topic, so this file was changed after the "
                    "export. Nothing was imported"
                )
    if end is None:
        raise ConfigError(
            f"{path}: this file is truncated: its last line is missing. Repeat the export. Nothing was imported"
        )
    if end.digest != digest.hexdigest():
        raise ConfigError(f"{path}: this file was changed after the export. Nothing was imported")
    return head, end


def read_export(path: Path) -> Iterator[ExportedGrain]:
    """The grains of a file that `check_export` has accepted."""
    with path.open("rb") as file:
        file.readline()
        for line in file:
            if not line.isspace() and not line.startswith((b'{"grains":', _TOPIC_START)):
                yield msgspec.json.decode(line, type=ExportedGrain)


def read_topics(path: Path) -> Iterator[ExportedTopic]:
    """The topics of a file that `check_export` has accepted."""
    with path.open("rb") as file:
        yield from (msgspec.json.decode(line, type=ExportedTopic) for line in file if line.startswith(_TOPIC_START))


def _lines(file: BinaryIO, path: Path, line_mb_max: int) -> Iterator[tuple[int, bytes]]:
    """The non-blank lines after the first one, with their numbers.

    A long line is measured in chunks before it is read, so rejecting it takes one chunk of memory.
    """
    for number, line in enumerate(iter(partial(file.readline, MB), b""), 2):
        chunk, size = line, len(line)
        while len(chunk) == MB and not chunk.endswith(b"\n"):
            chunk = file.readline(MB)
            size += len(chunk)
            if size > line_mb_max * MB:
                raise ConfigError(
                    f"{path}: line {number} is longer than {line_mb_max} MB. If a grain has that much state, raise "
                    "--max-line-mb. Nothing was imported"
                )
        whole = line
        if size > len(line):
            file.seek(-size, os.SEEK_CUR)
            whole = file.read(size)
        if not whole.isspace():
            yield number, whole


def _normalized(line: bytes) -> bytes:
    """The line as the export wrote it."""
    return line.rstrip() + b"\n"


def _decoded[T](line: bytes, cls: type[T]) -> T | None:
    try:
        return msgspec.json.decode(line, type=cls)
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return None


def _head(path: Path, line: bytes) -> Head:
    if line.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise ConfigError(f"{path}: this file is in UTF-16; convert it back to UTF-8")
    head = _decoded(line.removeprefix(codecs.BOM_UTF8), Head)
    if head is None:
        raise ConfigError(f"{path}: this file was not written by `dbgrains export`")
    if head.dbgrains_export > FORMAT:
        raise ConfigError(
            f"{path}: written by a newer version of dbgrains (format {head.dbgrains_export}; this one reads up to "
            f"{FORMAT}). Update dbgrains here. Nothing was imported"
        )
    return head


def _described(head: Head) -> str:
    kind = f", kind {head.kind!r}" if head.kind else ""
    kind += f", prefix {head.prefix!r}" if head.prefix else ""
    return f"cluster {head.cluster!r}{kind}" + (f", read from {head.source:.40}" if head.source else "")
