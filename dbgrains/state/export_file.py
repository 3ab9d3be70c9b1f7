"""The file of `dbgrains export`: JSON lines, which other programs can read, too.

    {"dbgrains_export": 1, "cluster": "shop", "kind": ""}
    {"kind": "cart", "identity": "ada", "version": 7, "values": {"total": "Kg=="}, "maps": {"lines": [["dGVh", "Aw"]]}}
    {"grains": 1, "digest": "9f86d0..."}

Values, and the keys and values of entries, are the stored bytes in base64. A grain with large maps has several lines,
each with `more` except for the last. The last line of the file has the digest of all lines before it: a file that was
cut off has no such line, and one that was edited has another digest.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

import msgspec

from dbgrains.errors import ConfigError
from dbgrains.sansio.identity import key_form

FORMAT: Final = 1


class Head(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first line."""

    dbgrains_export: int
    """The version of the format."""
    cluster: str
    kind: str = ""
    """The kind whose grains are in the file; empty for all."""
    source: str = ""
    """Source of the grains. An export that goes on from another one would leave out parts of the first grains."""


class ExportedReminder(msgspec.Struct, frozen=True):
    """A reminder, or a call of the outbox."""

    name: str
    due_us: int
    plan: str
    progress: str


class ExportedGrain(msgspec.Struct, frozen=True, omit_defaults=True):
    """A grain, or a part of one."""

    kind: str
    identity: str
    version: int = 0
    """The number of times that it has saved something."""
    values: dict[str, bytes] = {}
    maps: dict[str, list[tuple[bytes, bytes]]] = {}
    """Entries of maps and lists."""
    reminders: list[ExportedReminder] = []
    readable: dict[str, Any] = {}
    """The states as JSON, if the program was there that knows their types. For people; nothing reads it back."""
    more: bool = False
    """True if the next line has more of the same grain."""


class End(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last line."""

    grains: int
    digest: str
    left_out: list[str] = []
    """Grains that are not in the file, because they changed each time when they were read."""


class ExportWriter:
    """Writes a file, or goes on with one that was not finished. ConfigError if it can't be written."""

    def __init__(self, path: Path, head: Head) -> None:
        self._path = path
        self._digest = hashlib.sha256()
        self._names: set[bytes] = set()
        """Digests of the names of the grains that are in the file: a million of them need no more than 100 MB."""
        with self._writing():
            self._file: BinaryIO = path.open("r+b") if path.exists() and path.stat().st_size else path.open("w+b")
        try:
            self._go_on(head)
        except BaseException:
            self._file.close()
            raise

    @property
    def count(self) -> int:
        """The number of grains in the file."""
        return len(self._names)

    def has(self, grain: str) -> bool:
        """True if the file has this grain, whose name is as `key_form` writes it."""
        return _short(grain) in self._names

    def write(self, grain: ExportedGrain) -> None:
        """Write a grain, or a part of one."""
        self._write(grain)
        if not grain.more:
            self._names.add(_short(key_form(grain.kind, grain.identity)))

    def place(self) -> tuple[int, Any]:
        """The present end of the file, for `return_to`."""
        return self._file.tell(), self._digest.copy()

    def return_to(self, place: tuple[int, Any]) -> None:
        """Drop what was written since then."""
        with self._writing():
            self._file.seek(place[0])
            self._file.truncate()
        self._digest = place[1].copy()

    def finish(self, left_out: Sequence[str] = ()) -> None:
        self._write(End(self.count, self._digest.hexdigest(), list(left_out)))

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
                f"{self._path} can't be written: {error.strerror}. Mend that, and repeat the export: it goes on where "
                "it was stopped"
            ) from error

    def _go_on(self, head: Head) -> None:
        """Read what an export that was stopped has written, and go on behind its last whole grain."""
        first = self._file.readline()
        if msgspec.json.encode(head).startswith(first):  # nothing, or only a part of the first line
            self.return_to((0, self._digest))
            self._write(head)
            return
        if (found := _head(self._path, first)) != head:
            raise ConfigError(f"{self._path}: this is an export of {_described(found)}; expected another file name")
        self._digest.update(first)
        whole = self.place()
        while (line := self._file.readline()).endswith(b"\n"):
            try:
                part = msgspec.json.decode(line, type=ExportedGrain)
            except msgspec.MsgspecError:
                raise ConfigError(f"{self._path}: this export is complete; expected another file name") from None
            self._digest.update(line)
            if not part.more:
                self._names.add(_short(key_form(part.kind, part.identity)))
                whole = self.place()
        self.return_to(whole)


def check_export(path: Path) -> tuple[Head, End]:
    """Read a file to its end, and return its first and its last line.

    ConfigError if it was cut off or edited, is no export, or was written by a newer version.
    """
    digest, end = hashlib.sha256(), None
    with path.open("rb") as file:
        first = file.readline()
        head = _head(path, first)
        digest.update(first)
        for line in file:
            if end is not None:
                raise ConfigError(f"{path}: something stands behind its last line. Nothing was imported")
            if line.startswith(b'{"grains":'):
                try:
                    end = msgspec.json.decode(line, type=End)
                except msgspec.MsgspecError:
                    break
            else:
                digest.update(line)
    if end is None:
        raise ConfigError(
            f"{path}: this file was cut off: its last line is missing. Repeat the export, which goes on where it was "
            "stopped. Nothing was imported"
        )
    if end.digest != digest.hexdigest():
        raise ConfigError(f"{path}: this file was changed after the export. Nothing was imported")
    return head, end


def read_export(path: Path) -> Iterator[ExportedGrain]:
    """The lines of a file that was checked, without the first and the last one."""
    with path.open("rb") as file:
        file.readline()
        for line in file:
            if not line.startswith(b'{"grains":'):
                yield msgspec.json.decode(line, type=ExportedGrain)


def _head(path: Path, line: bytes) -> Head:
    try:
        head = msgspec.json.decode(line, type=Head)
    except msgspec.MsgspecError:
        raise ConfigError(f"{path}: this is no file of `dbgrains export`") from None
    if head.dbgrains_export > FORMAT:
        raise ConfigError(
            f"{path}: a newer version of dbgrains has written it (format {head.dbgrains_export}; this one reads up to "
            f"{FORMAT}). Update dbgrains here. Nothing was imported"
        )
    return head


def _described(head: Head) -> str:
    kind = f", kind {head.kind!r}" if head.kind else ""
    return f"cluster {head.cluster!r}{kind}" + (f", read from {head.source:.40}" if head.source else "")


def _short(grain: str) -> bytes:
    return hashlib.blake2b(grain.encode(), digest_size=12).digest()
