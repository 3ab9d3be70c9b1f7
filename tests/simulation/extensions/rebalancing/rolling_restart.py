"""How evenly grains are divided after a rolling restart, in simulated time.

python -m tests.simulation.extensions.rebalancing.rolling_restart
    [--members 10] [--grains 10000] [--pause 15] [--balance 50]

All grains are called again and again, by a client. Each member leaves and is replaced, `--pause` seconds after the one
before. Prints what is seen two minutes after the last one has joined.
"""

import argparse
import asyncio
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from statistics import mean

from dbgrains import ClusterConfig, Grain
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_config
from dbgrains.testing.simulation.storm import quiet
from tests.support.progress import say

TICK_S = 0.1


class Player(Grain):
    """A grain that forgets nothing when it ends."""

    async def move(self) -> str:
        return self.context.self.member_id


@dataclass
class Seen:
    """What the caller has seen."""

    places: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    """Members on which each grain has run, in order."""

    left: dict[str, float] = field(default_factory=dict)
    """Members that have left, and when they began to."""

    took_s: list[tuple[float, float]] = field(default_factory=list)
    """When each call began, and how long it took."""

    shares: Counter[str] = field(default_factory=Counter)
    """Grains of each member at the end."""

    ended_at: float = 0.0
    """Time at which the last replacement had joined."""

    @property
    def largest_difference(self) -> float:
        """Largest difference of a share from the mean, as a part of the mean."""
        equal = mean(self.shares.values())
        return max(abs(share - equal) for share in self.shares.values()) / equal

    def needless_moves(self) -> Counter[int]:
        """The number of grains for each count of moves beyond those that the replacements required."""
        return Counter(sum(member not in self.left for member in places[:-1]) for places in self.places.values())

    def longest_s(self, begin: float, end: float) -> float:
        """The duration of the longest call that started during the interval."""
        return max(took_s for at, took_s in self.took_s if begin <= at < end)


def rolling_restart(
    members: int, grains: int, *, pause_s: float = 15.0, watched_s: float = 120.0, call_every_s: float = 20.0,
    config: ClusterConfig | None = None, seed: int = 0,
) -> Seen:  # fmt: skip
    """Replace all members, one after the other, while all grains are called."""
    seen = Seen()

    async def scenario(sim: Simulation) -> None:
        sim.timeline.on_round = None  # it scans all activations in each iteration, for checkers not used here
        await sim.open_database()
        for number in range(members):
            await sim.add_member(f"m{number}")
        client = await sim.add_client("web")
        await asyncio.sleep(2.0)
        players = [client.cluster.grain(Player, str(number)) for number in range(grains)]
        tasks: set[asyncio.Task[None]] = set()

        async def call(number: int) -> None:
            began = sim.now
            place = await players[number].move()
            seen.took_s.append((began, sim.now - began))
            places = seen.places[str(number)]
            if not places or places[-1] != place:
                places.append(place)

        async def call_all() -> None:
            at_once = max(1, round(grains * TICK_S / call_every_s))
            while True:
                for first in range(0, grains, at_once):
                    for number in range(first, min(first + at_once, grains)):
                        task = asyncio.create_task(call(number))
                        tasks.add(task)
                        task.add_done_callback(tasks.discard)
                    await asyncio.sleep(TICK_S)

        calling = client.spawn(call_all())
        await asyncio.sleep(1.5 * call_every_s)
        for number in range(members):
            leaving = sim.member(f"m{number}")
            assert leaving is not None
            seen.left[leaving.id] = sim.now
            await leaving.leave()
            await sim.add_member(f"m{number}")
            seen.ended_at = sim.now
            if number < members - 1:
                await asyncio.sleep(pause_s)
        await asyncio.sleep(watched_s)
        for member in sim.members:
            seen.shares[member.name] = len(member.active("player"))
        calling.cancel()

    config = config or replace(simulated_config(), request_timeout_s=10.0)
    with quiet():
        Simulation(Stage(kinds=lambda sim: [Player], config=config), seed=seed).run(scenario)
    return seen


def main() -> int:
    """The command line."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--members", type=int, default=10)
    made.add_argument("--grains", type=int, default=10_000)
    made.add_argument("--pause", type=float, default=15.0)
    made.add_argument("--balance", type=float, default=ClusterConfig().balance_per_s)
    options = made.parse_args()
    config = replace(simulated_config(), request_timeout_s=10.0, balance_per_s=options.balance)
    seen = rolling_restart(options.members, options.grains, pause_s=options.pause, config=config)
    first, last = min(seen.left.values()), seen.ended_at + 1.0
    say(f"shares: {sorted(seen.shares.values())}, {seen.largest_difference:.1%} from the mean at most")
    say(f"needless moves: {dict(sorted(seen.needless_moves().items()))}")
    while_leaving_s, after_s = seen.longest_s(first, last), seen.longest_s(last, float("inf"))
    say(f"longest call: {while_leaving_s:.3f} s while members left, {after_s:.3f} s after")
    return 0


if __name__ == "__main__":
    sys.exit(main())
