"""The stored names of dataclass fields, as in `cents: int = field(metadata={"stored_as": "amount"})`.

A stored name replaces the attribute's name in everything that outlives the process or reaches another one: encoded
values, digests and contracts. So a field that is renamed this way changes none of them. Web clients see the attribute.
"""

import dataclasses
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from dbgrains.errors import ConfigError

STORED_AS: Final = "stored_as"


@lru_cache(maxsize=4096)
def stored_names(cls: type) -> Mapping[str, str]:
    """The stored name of each field that has one other than its own, by attribute. Empty if `cls` is not a dataclass.

    Raises ConfigError if a stored name is invalid, or if two fields have the same one.
    """
    if not dataclasses.is_dataclass(cls):
        return {}
    attributes: dict[str, str] = {}
    for field in dataclasses.fields(cls):
        stored = _stored_name(cls, field.name)
        if stored in attributes:
            raise ConfigError(
                f"{cls.__qualname__}: the fields {attributes[stored]!r} and {field.name!r} are both stored as "
                f"{stored!r}. Give the new field an unused name with `stored_as`"
            )
        attributes[stored] = field.name
    return {attribute: stored for stored, attribute in attributes.items() if stored != attribute}


def _stored_name(cls: type, attribute: str) -> str:
    """A subclass that redeclares a field, say for another default, inherits its stored name."""
    for ancestor in cls.__mro__:
        field = vars(ancestor).get("__dataclass_fields__", {}).get(attribute)
        if field is not None and STORED_AS in field.metadata:
            stored = field.metadata[STORED_AS]
            if not isinstance(stored, str) or not stored:
                raise ConfigError(
                    f"{ancestor.__qualname__}.{attribute}: got stored_as={stored!r}; expected the field's old name "
                    "as a non-empty string"
                )
            return stored
    return attribute
