"""FileCheck: validates all lines of a file against the stored grains, and plans their changes."""

from collections.abc import AsyncIterator, Callable, Iterator
from functools import cache
from typing import Final

from dbgrains.backup.databases import ExportBackend
from dbgrains.backup.scan import BATCH_SIZE, ScannedGrain, read_grains
from dbgrains.cli.commands.export_commands import progress_reporter
from dbgrains.cli.state.get import class_of
from dbgrains.cli.state.json_file import Item
from dbgrains.cli.state.line_plan import LinePlan, OnChange, StoredGrain
from dbgrains.cli.state.lines import GivenLine, parse_line
from dbgrains.cluster.cluster import Cluster
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.model.identity import key_form, name_digest
from dbgrains.repair.json_state.mistakes import MISTAKES_MAX, InvalidJsonError
from dbgrains.repair.json_state.states import StateJson, states_of
from dbgrains.serialization.deep_values import extra_frames
from dbgrains.state.session import check_complete

BATCH_CHARACTERS_MAX: Final = 1_000_000


class FileCheck:
    def __init__(self, backend: ExportBackend, program: Cluster, on_change: OnChange) -> None:
        self._backend, self._on_change = backend, on_change
        self._states_of: Callable[[str], dict[str, StateJson]] = cache(
            lambda kind: states_of(class_of(program, kind), program)
        )
        self._line_numbers: dict[bytes, int] = {}
        """By the digest of each grain's name."""
        self._mistakes: list[tuple[int, str]] = []
        """Each with the number of its line."""

    async def run(self, items: Iterator[Item], take: Callable[[LinePlan], None]) -> None:
        """Pass each valid line's plan to `take`, which may raise InvalidJsonError. Raises ConfigError at the end."""
        show_progress = progress_reporter("lines checked")
        while len(self._mistakes) < MISTAKES_MAX and (batch := _next_batch(items)):
            # The numbers need not be unique, because a whole array may stand in one line of the file.
            lines = [(item.line, line) for item in batch if (line := self._parse(item)) is not None]
            async for number, line, stored in self._with_stored_grains(lines):
                try:
                    with extra_frames():
                        take(LinePlan(line, self._states_of(line.grain.kind), stored, self._on_change))
                except InvalidJsonError as error:
                    self._add_mistakes(number, error, f" ({line.name})")
            show_progress(len(self._line_numbers))
        self._raise_mistakes()

    def _parse(self, item: Item) -> GivenLine | None:
        """Returns None after recording the mistakes of an invalid line."""
        if type(item.value) is dict and "dbgrains_export" in item.value:
            raise ConfigError("this file is an export. Use `dbgrains import` for it")
        try:
            if item.mistake:
                raise InvalidJsonError.at("", item.mistake)
            line = parse_line(item.value)
            self._register(line, item.line)
        except InvalidJsonError as error:
            self._add_mistakes(item.line, error)
            return None
        return line

    def _register(self, line: GivenLine, number: int) -> None:
        """Raise InvalidJsonError if the program lacks the line's kind, or if an earlier line has its grain."""
        try:
            self._states_of(line.grain.kind)
        except ConfigError as error:
            raise InvalidJsonError.at("grain", str(error)) from None
        if (digest := name_digest(line.name)) in self._line_numbers:
            raise InvalidJsonError.at("grain", f"{line.name} is also in line {self._line_numbers[digest]}")
        self._line_numbers[digest] = number

    async def _with_stored_grains(
        self, lines: list[tuple[int, GivenLine]]
    ) -> AsyncIterator[tuple[int, GivenLine, StoredGrain]]:
        """The values of all lines are read together. Large maps and lists are read for one line at a time."""
        wanted = {key_form(line.grain.kind, line.grain.identity): self._collections_in(line) for _, line in lines}
        found = {grain.identity: grain for grain in await read_grains(self._backend, wanted)}
        for number, line in lines:
            yield number, line, await self._read_rest(line, found.get(line.grain))

    async def _read_rest(self, line: GivenLine, grain: ScannedGrain | None) -> StoredGrain:
        if grain is None:
            return StoredGrain(StoredValues(0, {}), {})
        check_complete(line.name, grain.stored)
        return StoredGrain(grain.stored, {name: await grain.entries(name) for name in self._collections_in(line)})

    def _collections_in(self, line: GivenLine) -> list[str]:
        """The stored names of the maps and lists that a line has."""
        states = self._states_of(line.grain.kind).values()
        return [state.declared.name for state in states if state.is_collection and state.name in line.state]

    def _add_mistakes(self, number: int, error: InvalidJsonError, grain: str = "") -> None:
        for path, reason in error.mistakes[:MISTAKES_MAX]:
            self._mistakes.append((number, ": ".join(filter(None, (f"line {number}{grain}", path, reason)))))

    def _raise_mistakes(self) -> None:
        if not self._mistakes:
            return
        in_order = sorted(self._mistakes, key=lambda mistake: mistake[0])
        texts = [text for _, text in in_order[:MISTAKES_MAX]]
        if len(texts) == MISTAKES_MAX:
            texts.append("There may be more mistakes.")
        raise ConfigError("\n".join(["Nothing was written. Correct the file:", *texts]))


def _next_batch(items: Iterator[Item]) -> list[Item]:
    batch, size = list[Item](), 0
    while len(batch) < BATCH_SIZE and size < BATCH_CHARACTERS_MAX and (item := next(items, None)) is not None:
        batch.append(item)
        size += item.size
    return batch
