"""A grain class that grows with each version of its program: by a method, an argument and a field of its state.

Members of the previous release can run it, too. `Buyers` are clients of one version, who call the same carts as those
of others, and notice when a call fails or when something that was saved is gone.
"""

import asyncio
import dataclasses
from collections import defaultdict
from itertools import count
from typing import Any

from dbgrains import DbgrainsError, Grain, State

CARTS = 60
CALLERS = 4
PAUSE_S = 0.004
"""Between the calls of one caller: the members share two processors with those who call them."""

IDLE_TIMEOUT_S = 1.0
"""Carts end often, and start again on a member of any version."""

_SOURCE = """
class Cart(Grain, transactional=False):
    state = State(Data, default=Data(), version={state_version})

    async def add(self, number: int{arguments}) -> int:
        await self.state.save(replace(self.state.value, added=self.state.value.added + number{sum}))
        return self.state.value.added
"""

_METHOD = """
    async def note_{number}(self, note: int) -> int:
        before = self.state.value.note_{number}
        await self.state.save(replace(self.state.value, note_{number}=note))
        return before
"""


def cart(version: int, *, versioned: bool = False) -> Any:
    """The class in this version. Version 0 has `add(number)`, and each later one has one more of all.

    `versioned`: the version of its state rises too, so members with an older class leave that state alone.
    """
    numbers = range(1, version + 1)
    fields = [("added", int, 0), *((f"note_{number}", int, 0) for number in numbers)]
    data = dataclasses.make_dataclass("Data", fields, frozen=True)
    source = _SOURCE.format(
        state_version=version + 1 if versioned else 1,
        arguments="".join(f", more_{number}: int = 0" for number in numbers),
        sum="".join(f" + more_{number}" for number in numbers),
    ) + "".join(_METHOD.format(number=number) for number in numbers)
    names = {"Data": data, "Grain": Grain, "State": State, "replace": dataclasses.replace, "__name__": __name__}
    exec(source, names)
    return names["Cart"]


class Buyers:
    """Callers of one version, on a client of their own. Each calls the newest method with all its arguments."""

    def __init__(self, client: Any, version: int, timeout_s: float) -> None:
        self.answered = 0
        self.failed: list[str] = []
        self.lost: list[str] = []
        """Notes that were acknowledged, and then not there."""
        self.added: defaultdict[str, int] = defaultdict(int)
        """Sum that was acknowledged, by cart."""
        self._client = client
        self._version = version
        self._cls = cart(version)
        self._timeout_s = timeout_s
        self._is_over = False
        self._tasks = [asyncio.create_task(self._buy(caller)) for caller in range(CALLERS)]

    async def leave(self) -> None:
        """Finish the present calls, and make no more."""
        self._is_over = True
        await asyncio.gather(*self._tasks)

    async def miscounted(self, others: list[Buyers]) -> list[str]:
        """Carts that don't hold the sum that was acknowledged to `others`."""
        wrong = []
        for identity in map(str, range(CARTS)):
            expected = sum(other.added[identity] for other in others)
            found = await self._client.grain(self._cls, identity, timeout=self._timeout_s).add(0)
            if found != expected:
                wrong.append(f"cart {identity} holds {found}, {expected} were added")
        return wrong

    async def _buy(self, caller: int) -> None:
        notes = dict.fromkeys(map(str, range(CARTS)), 0)
        """What must be there, for carts whose last call was answered."""
        for number in count(caller, CALLERS):
            if self._is_over:
                return
            identity = str(number % CARTS)
            grain = self._client.grain(self._cls, identity, timeout=self._timeout_s)
            await asyncio.sleep(PAUSE_S)
            try:
                await grain.add(1, *[1] * self._version)
                self.added[identity] += 1 + self._version
                self.answered += 1
                if self._version:
                    before = await getattr(grain, f"note_{self._version}")(number)
                    self.answered += 1
                    if before != notes.get(identity, before):
                        self.lost.append(f"cart {identity}: note {notes[identity]} was {before}")
                    notes[identity] = number
            except DbgrainsError as error:
                self.failed.append(f"version {self._version}, cart {identity}: {type(error).__name__}: {error}")
                notes.pop(identity, None)
