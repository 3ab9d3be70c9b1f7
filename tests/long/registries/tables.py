"""The tables that the commands `storm`, `times` and `costs` print."""

import asyncio
import os
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TypeAlias

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.long.registries.costs import costs
from tests.long.registries.servers import REGISTRIES, RealRegistry
from tests.long.registries.site import Site
from tests.long.registries.storm import storm
from tests.long.registries.times import times
from tests.support.progress import say

SEEDS: Final = "seeds"
"""Stands for SeedProvider, which has no registry."""


@contextmanager
def running(name: str) -> Iterator[RealRegistry | None]:
    """A registry that runs, and that this process and its children find by their environment."""
    if name == SEEDS:
        yield None
        return
    with REGISTRIES[name]() as registry:
        os.environ.update(registry.variables)
        yield registry


Work: TypeAlias = Callable[[str, RealRegistry | None, Site], Awaitable[None]]
"""Gets the name of a site, its registry, and the site itself."""


def judge(registries: Sequence[str], lookups: Sequence[str], work: Work) -> int:
    """Do the work at a site for each registry and lookup, and print what was wrong. Seeds have the database lookup.

    Returns the exit code.
    """
    wrong: list[str] = []

    async def run(name: str, registry: RealRegistry | None, site: Site) -> None:
        async with site:
            try:
                await work(name, registry, site)
            except AssertionError as error:
                wrong.append(f"{name}: {error}")
            wrong.extend(f"{name}: two activations: {found}" for found in site.double_activations())

    for registry_name in registries:
        with running(registry_name) as registry, EmbeddedRedis() as redis:
            for lookup in lookups if registry_name != SEEDS else ["db"]:
                asyncio.run(run(f"{registry_name}, {lookup}", registry, Site(registry_name, lookup, redis.url)))
    say("\n".join(["", *(wrong or ["all grains came back, and none was active twice"]), ""]))
    return 1 if wrong else 0


def print_storms(registries: Sequence[str], lookups: Sequence[str], rounds: int, seed: int) -> int:
    """Return 1 if a grain was active twice, or did not come back."""

    async def brew(name: str, registry: RealRegistry | None, site: Site) -> None:
        longest_s = await storm(site, registry, rounds=rounds, seed=seed)
        effects = site.effects
        activations = len({(effect.identity, effect.token) for effect in effects})
        say(f"| {name} | {rounds} | {len(effects):,} | {activations:,} | {longest_s:.1f} |")

    say("| | rounds | turns | activations | longest time without an answer, s |\n|---|---:|---:|---:|---:|")
    return judge(registries, lookups, brew)


def print_times(registries: Sequence[str], lookups: Sequence[str]) -> int:
    """Return 1 if a grain was active twice, or did not come back."""
    table: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    async def measure(name: str, registry: RealRegistry | None, site: Site) -> None:
        async for what, seconds in times(site, registry):
            table[what][name].append(seconds)
            print(f"{name}: {what} {seconds:.1f} s", file=sys.stderr, flush=True)

    code = judge(registries, lookups, measure)
    columns = list(dict.fromkeys(name for row in table.values() for name in row))
    say(f"| seconds | {' | '.join(columns)} |\n|---|{'---:|' * len(columns)}")
    for what, row in table.items():
        say(f"| {what} | {' | '.join(spread(row[name]) for name in columns)} |")
    return code


def print_costs(registries: Sequence[str]) -> int:
    """Return 0."""
    say("| percent of a core | members | server | one member |\n|---|---:|---:|---:|")
    for name in registries:
        with running(name) as registry:
            assert registry is not None
            for count, server, member in costs(name, registry):
                say(f"| {name} | {count} | {server:.0f} | {member:.1f} |")
    return 0


def spread(seconds: Sequence[float]) -> str:
    """The smallest and the largest value."""
    if not seconds:
        return ""
    least, most = f"{min(seconds):.1f}", f"{max(seconds):.1f}"
    return least if least == most else f"{least} to {most}"
