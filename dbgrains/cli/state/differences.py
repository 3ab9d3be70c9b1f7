"""Describes the changes of a dry run, with a line such as `data.status: "open" -> "closed"` for each."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from dbgrains.cli.state.line_plan import Change
from dbgrains.repair.json_state.contents import Content, MapContent
from dbgrains.repair.json_state.to_json import ABSENT, Json, comparison_key
from dbgrains.repair.put import encode_states

SHOWN_CHARACTERS_MAX: Final = 200


class _Side(NamedTuple):
    """A part of a state, before or after the change. It is compared as `unmasked`, and printed as `shown`."""

    unmasked: Json
    shown: Json

    def parts(self) -> dict[str, _Side]:
        """The fields of an object, or the items of an array, by their path steps."""
        if type(self.shown) is dict:
            return {f".{key}": _Side(self.unmasked[key], shown) for key, shown in self.shown.items()}
        return {f"[{index}]": _Side(self.unmasked[index], shown) for index, shown in enumerate(self.shown)}

    def __str__(self) -> str:
        text = "(none)" if self.shown is ABSENT else encode_states(self.shown).decode()
        return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}..."


_MISSING: Final = _Side(ABSENT, ABSENT)


def differences_of(change: Change, *, masks: bool) -> Iterator[str]:
    return _of_parts("", _sides_of(change.before, masks=masks), _sides_of(change.after, masks=masks))


def _sides_of(content: Content, *, masks: bool) -> dict[str, _Side]:
    """The state by its name, or the entries of a map by their paths."""
    if isinstance(content, MapContent):
        return {
            path: _Side(value.unmasked, value.masked if masks else value.unmasked) for path, value in content.values()
        }
    return {content.name: _Side(content.json(masks=False), content.json(masks=masks))}


def _of_parts(path: str, old_parts: dict[str, _Side], new_parts: dict[str, _Side]) -> Iterator[str]:
    for step in old_parts | new_parts:
        before, after = old_parts.get(step, _MISSING), new_parts.get(step, _MISSING)
        if type(before.shown) is type(after.shown) and type(before.shown) in (dict, list):
            yield from _of_parts(path + step, before.parts(), after.parts())
        elif comparison_key(before.unmasked) != comparison_key(after.unmasked):
            yield f"{path}{step}: {before} -> {after}"
