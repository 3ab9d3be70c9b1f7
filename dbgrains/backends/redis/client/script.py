"""Lua scripts: loads them from files, and derives the variants that the clients run. Start with `load_scripts`."""

import hashlib
import posixpath
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cache
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import PurePosixPath
from types import MappingProxyType
from typing import Final

_INCLUDE: Final = re.compile(r"^ *-- @include (\S+)$", re.MULTILINE)

_DIRECTIVE: Final = re.compile(r"^\s*--\s*(@.*)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Script:
    """A Lua script. If `reads_only`, it can also run on a server that rejects writes."""

    name: str
    text: str
    sha: str
    reads_only: bool
    empties_from: int = 0
    """1-based index of the first key that the script may delete and then reuse, or 0."""

    def __repr__(self) -> str:
        return f"Script({self.name!r})"


def packaged_scripts(name: str) -> Mapping[str, Script]:
    """The scripts in `lua/NAME` of the Redis backend."""
    return load_scripts(files("dbgrains.backends.redis"), f"lua/{name}")


def load_scripts(root: Traversable, folder: str = "") -> Mapping[str, Script]:
    """Load the scripts in `root/folder`, keyed by file name without suffix. Files named `_*.lua` are only included.

    A comment line that starts with `@` is a directive:

        -- @include FILE          inserts a file, relative to the including one, with its directives
        -- @reads_only            sets `Script.reads_only`
        -- @empties_keys_from 3   the script may delete and then reuse KEYS[3] and later keys: `Script.empties_from`
    """
    names = sorted(file.name for file in (root / folder).iterdir() if fnmatch(file.name, "[!_]*.lua"))
    scripts = (_load_script(root, PurePosixPath(folder, name)) for name in names)
    return MappingProxyType({script.name: script for script in scripts})


def _load_script(root: Traversable, path: PurePosixPath) -> Script:
    """Read a script and apply its directives. Raises ValueError for an unknown one, so that no typo disables it."""
    text = _read(root, path)
    reads_only, empties_from = False, 0
    for directive in _DIRECTIVE.findall(text):
        match directive.split():
            case ["@reads_only"]:
                reads_only = True
            case ["@empties_keys_from", number] if number.isdigit():
                empties_from = int(number)
            case _:
                raise ValueError(
                    f"{path.name}: got the directive {directive!r}; expected '@include FILE', '@reads_only' or "
                    "'@empties_keys_from NUMBER'"
                )
    return Script(path.stem, text, _sha(text), reads_only, empties_from)


@cache
def ignoring_last_key(script: Script) -> Script:
    """Return the same script for a call with one more key."""
    text = f"table.remove(KEYS) {script.text}"
    return Script(script.name, text, _sha(text), script.reads_only)


def with_marker(script: Script, keys: Sequence[str | bytes]) -> tuple[Script, Sequence[str | bytes]]:
    """Make a script end by creating and deleting a marker key in its slot, so that it always replicates something.

    `WAIT` covers the replication stream only up to the last write of its own connection. A retry often writes nothing,
    because it finds that the unconfirmed first attempt was applied. On a new connection, `WAIT` would then succeed
    although no replica has that attempt. The marker follows it in the stream.
    """
    first = keys[0].decode(errors="replace") if isinstance(keys[0], bytes) else keys[0]
    return _marking(script), [*keys, first.partition("}")[0] + "}:W"]


@cache
def _marking(script: Script) -> Script:
    text = (
        f"local marker = table.remove(KEYS) local function run() {script.text}\nend\n"
        "local reply = run()\n"
        "redis.call('HDEL', marker, '') -- a first write that needs no memory lets a full server accept the next\n"
        "redis.call('HSET', marker, '', '')\n"
        "redis.call('DEL', marker)\n"
        "return reply"
    )
    return Script(script.name, text, _sha(text), reads_only=False)


def _sha(text: str) -> str:
    return hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()


def _read(root: Traversable, path: PurePosixPath) -> str:
    """The text of a script, with the files that it includes."""
    file = root / posixpath.normpath(path)  # a zip file does not resolve `..`
    text = file.read_text(encoding="utf-8").strip()
    return _INCLUDE.sub(lambda found: _read(root, path.parent / found[1]), text)
