"""Names the fields in which two JSON values differ, such as `data.lines[].price`. No name reveals a value or a key."""

from collections.abc import Iterator

from dbgrains.model.types import ITEM
from dbgrains.repair.json_state.positions import Position
from dbgrains.repair.json_state.to_json import ABSENT, MASK, Json, comparison_key, is_tagged


def differing_fields(position: Position, stored: Json, given: Json, path: str) -> Iterator[str]:
    """Yield the path of each field in which two JSON values differ, such as `data.lines[].price`.

    Indexes and the keys of dicts appear as `[]`, because a key may be personal data. `stored` has no masks. A mask in
    `given` stands for the stored secret, so it is no difference.
    """
    if given == MASK or (stored == given and comparison_key(stored) == comparison_key(given)):  # `==` takes 1 for true
        return
    if position.is_secret:  # do not reveal which part of a secret differs
        yield path
    elif _is_object(stored) and _is_object(given) and (fields := position.fields(stored)) is not None:
        for name in stored | given:
            inner = fields.position(fields.keys_by_name.get(name, name))
            step = f".{name}" if name in fields.keys_by_name else ITEM
            yield from differing_fields(inner, stored.get(name, ABSENT), given.get(name, ABSENT), path + step)
    elif type(stored) is type(given) is list and len(stored) == len(given) and (items := position.items(len(stored))):
        for inner, before, after in zip(items, stored, given, strict=True):
            yield from differing_fields(inner, before, after, path + ITEM)
    elif comparison_key(stored) != comparison_key(given):
        yield path


def _is_object(value: Json) -> bool:
    return type(value) is dict and not is_tagged(value)
