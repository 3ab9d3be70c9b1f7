"""Lists a class and all its loaded subclasses."""

from collections.abc import Iterator


def subclasses_of[T](cls: type[T]) -> Iterator[type[T]]:
    yield cls
    for subclass in type.__subclasses__(cls):
        yield from subclasses_of(subclass)
