"""Finds the defaults that are generated, such as an id. They must be stored, or the next load would make others."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.defaults import WITHOUT_VALUES, looks_generated
from dbgrains.state.encoding.versioned import VersionedCodec, split_version
lazy from dbgrains.state.commit.value_in_memory import ValueInMemory

SAMPLES: Final = 32
"""How often a factory must return the same value to count as constant. It may choose among a few values."""


def is_generating(factory: Callable[[], object], codec: VersionedCodec) -> bool:
    """True if the factory's results differ, or contain the current time. Call this once per process."""
    with suppress(Exception):  # the activation that needs the default reports that
        first = factory()
        snapshot = codec.snapshot(first)
        return looks_generated(first) or any(codec.snapshot(factory()) != snapshot for _ in range(SAMPLES - 1))
    return True


def has_generated_fields(codec: VersionedCodec) -> bool:
    """True if a class in the type has a field whose factory may generate values."""
    classes = {node.cls for node in codec.node.walk() if isinstance(node.cls, type)}
    defaults = (WITHOUT_VALUES.of_field(cls, name) for cls in classes for name in field_names(cls) or ())
    return any(default is not None and default.is_generated for default in defaults)


def has_generated_part[T](memory: ValueInMemory[T], payload: bytes) -> bool:
    """True if loading `payload` has generated a field, because the class has gained that since the last save.

    An upgraded value does not count. Storing it would lock out the members that run the old code.
    """
    snapshot = memory.snapshot(memory.current)
    if snapshot is None or snapshot == payload or split_version(snapshot)[0] != split_version(payload)[0]:
        return False
    return memory.snapshot(memory.decode(payload)) != snapshot
