"""The tests of providers on real registries: python -m tests.long.registries COMMAND [REGISTRY ...] [-- ARGUMENTS]

build    build the servers that are not there yet
test     start them, and run the tests that need them; arguments are for pytest
storm    three members on each, with each lookup: kill them and let them stand still, and look for two activations
times    the same, with one fault after the other: how long grains are away, as a table
costs    what a server and its members use, by their number, as a table

Registries are consul and kubernetes, the default. For `storm` and `times` there are also redis, for RedisProvider, and
seeds, for SeedProvider, which has none.
"""

import argparse
import logging
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack

import structlog

from tests.long.registries.member import LOOKUPS
from tests.long.registries.servers import REGISTRIES, build_api_server, build_consul, build_etcd
from tests.long.registries.storm import ROUNDS
from tests.long.registries.tables import SEEDS, print_costs, print_storms, print_times, running

TESTS = ("tests/conformance/core/membership/test_registry_providers.py", "tests/long/registries")

BUILDS = {"consul": (build_consul,), "kubernetes": (build_etcd, build_api_server)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["build", "test", "storm", "times", "costs"])
    parser.add_argument("registries", nargs="*", default=list(BUILDS), metavar="REGISTRY")
    parser.add_argument("--lookup", action="append", choices=LOOKUPS, help="for storm and times; all by default")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="of a storm")
    parser.add_argument("--seed", type=int, default=0, help="of a storm")
    ours, rest = sys.argv[1:], list[str]()
    if "--" in ours:
        at = ours.index("--")
        ours, rest = ours[:at], ours[at + 1 :]
    options = parser.parse_args(ours)
    known = (*REGISTRIES, SEEDS) if options.command in ("storm", "times") else tuple(BUILDS)
    if unknown := set(options.registries) - set(known):
        parser.error(f"{options.command}: there is no {', '.join(sorted(unknown))}; there are {', '.join(known)}")
    if options.command == "build":
        for name in options.registries:
            for build in BUILDS[name]:
                print(build())
        return 0
    if options.command == "test":
        return test(options.registries, rest)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    lookups = options.lookup or LOOKUPS
    match options.command:
        case "storm":
            return print_storms(options.registries, lookups, options.rounds, options.seed)
        case "times":
            return print_times(options.registries, lookups)
        case _:
            return print_costs(options.registries)


def test(registries: Sequence[str], arguments: Sequence[str]) -> int:
    """Run pytest with the addresses of the servers in its environment."""
    with ExitStack() as stack:
        for name in registries:
            stack.enter_context(running(name))
        command = [sys.executable, "-m", "pytest", *TESTS, "-k", "Real", *arguments]
        return subprocess.run(command, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
