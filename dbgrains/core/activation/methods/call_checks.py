"""Chooses the calls that are checked for mistakes with state. `dbgrains.state.checks` has the checks themselves.

A check encodes the grain's values twice. So a member checks only the first calls of each method, which is enough to
show a forgotten decorator. In development, it checks every call.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Hashable
from contextlib import AbstractContextManager, aclosing, nullcontext
from typing import Final

from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.host import HostCluster

FIRST_CALLS: Final = 20


class CallChecks:
    """The checks of one kind on one member. A *key* is the name of a method or hook, or the type of a message."""

    def __init__(self) -> None:
        self.finished: set[Hashable] = set()
        """The keys whose calls are no longer checked. Hot paths test this before they call `around`."""
        self.running = 0
        """The number of checks in progress. Hot paths test this before they look for their call's check."""
        self.reported: set[tuple[str, str]] = set()
        """The mistakes that are logged, as method and event."""
        self.unsaved_states: set[str] = set()
        """The state fields that those mistakes have left unsaved."""
        self._counts = Counter[Hashable]()

    def around(self, grain: GrainBase | None, attribute: str, key: Hashable = None) -> AbstractContextManager[None]:
        """Return the context manager in which to run one call of the method or hook `attribute`."""
        key = attribute if key is None else key
        if grain is None or key in self.finished:
            return nullcontext()
        states = grain.__dbgrains_states__
        check = None if states is None else states.check_call(grain, attribute)
        self._counts[key] += 1
        cluster: HostCluster = grain.context.system.cluster
        if check is None or (self._counts[key] >= FIRST_CALLS and not cluster._internals.is_development):
            self.finished.add(key)
        return nullcontext() if check is None else check

    def start_again(self) -> None:
        """Check the next calls of each method too, after a mistake of an unknown one."""
        self.finished.clear()
        self._counts.clear()

    async def run[T](self, grain: GrainBase | None, attribute: str, call: Awaitable[T], key: Hashable = None) -> T:
        with self.around(grain, attribute, key):
            return await call

    async def stream[T](self, grain: GrainBase | None, attribute: str, items: AsyncGenerator[T]) -> AsyncGenerator[T]:
        with self.around(grain, attribute):
            async with aclosing(items):
                async for item in items:
                    yield item
