"""Small mistakes that no test notices: python -m tests.long.mutants dbgrains/state [--count 40] [--seed 7]

Makes mistakes in the source files of a folder, one at a time, in a copy of the checkout. The tests of that folder run
once without a mistake, which shows what code each of them reaches. A mistake is then tried only with the tests that
reach it, the quickest first. What no test has noticed is listed at the end. Some mistakes change nothing that a user
could see; for each of the others a test is missing.

Exit code 0 when all mistakes were noticed, 1 when some were not, 2 when no test passes without a mistake.
"""

import argparse
import math
import random
import signal
import sys
import tempfile
from collections import defaultdict
from itertools import accumulate
from pathlib import Path
from statistics import median
from typing import Final

from tests.long.mutants.bench import Bench
from tests.long.mutants.mutation import Mutation, mutations, with_probes
from tests.long.mutants.tests_of import unit_tests_of, wider_tests_of
from tests.long.mutants.worker import Result
from tests.support.progress import say

ROOT: Final = Path(__file__).parents[3]

Draw = dict[int, tuple[str, Mutation]]
"""Mistakes by their numbers, each with the name of its file."""


def main(arguments: list[str], root: Path = ROOT) -> int:
    """The command line; the exit code."""
    options = _parser().parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="dbgrains-mutants-") as folder:
        copy = Path(folder).resolve()
        bench = Bench(root, copy, spare_s=options.limit)
        sources = sorted({file for place in options.places for file in _python_files(copy, place)})
        possible = [(file, mutation) for file in sources for mutation in mutations(file.read_bytes())]
        if not possible:
            say(f"nothing to change in {' '.join(options.places)}: name folders or files below dbgrains/")
            return 2
        count = min(options.count or len(possible), len(possible))
        chosen = random.Random(options.seed).sample(possible, count)
        say(f"{count} of {len(possible)} possible mistakes, --seed {options.seed}")
        draw = {
            number: (str(file.relative_to(copy)), mutation)
            for number, (file, mutation) in enumerate(chosen, start=1)
            if not options.only or number in options.only
        }

        places = _places_of_tests(copy, sources, options)
        results = bench.survey(places, _probed(copy, draw)) if places else []
        for result in results:
            if not result.passed:
                say(f"left out, since it fails without a mistake: {result.test}")
        tests = [result for result in results if result.passed]
        if not tests:
            say("no test of these files passes: name some by --tests")
            return 2
        say(f"without a mistake {len(tests)} tests pass in {sum(test.took_s for test in tests):.0f} s")
        return _try_all(copy, bench, draw, tests, budget_s=options.budget)


def _probed(copy: Path, draw: Draw) -> dict[str, bytes]:
    by_file = defaultdict[str, dict[int, Mutation]](dict)
    for number, (name, mutation) in draw.items():
        by_file[name][number] = mutation
    return {name: with_probes((copy / name).read_bytes(), numbered) for name, numbered in by_file.items()}


def _try_all(copy: Path, bench: Bench, draw: Draw, tests: list[Result], *, budget_s: float) -> int:
    survivors = list[str]()
    done = 0
    try:
        for number, (name, mutation) in draw.items():
            source = (copy / name).read_bytes()
            was, now = mutation.shown(source)
            reaching = [test for test in tests if number in test.reached]
            tried = _quickest(reaching, budget_s)
            verdict = bench.judge(tried, {name: mutation.apply(source)})
            done += 1
            say(f"{number} {'noticed ' if verdict.is_noticed else 'SURVIVED'} {name}:{mutation.line}  {was}  =>  {now}")
            say(f"    {verdict.outcome}: {verdict.test or f'{len(tried)} of the {len(reaching)} tests that reach it'}")
            if not verdict.is_noticed:
                survivors.append(f"{name}:{mutation.line}\n  - {was}\n  + {now}")
    finally:  # also after Ctrl-C
        say("\n".join([f"\n{len(survivors)} of {done} mistakes were not noticed", *sorted(survivors)]))
    return 1 if survivors else 0


def _quickest(tests: list[Result], budget_s: float) -> list[Result]:
    """The quickest tests that fit into the budget. Those of one file stay together, since they share servers."""
    tests = sorted(tests, key=lambda test: test.took_s)
    by_file = defaultdict[str, list[Result]](list)
    for test, spent_s in zip(tests, accumulate(test.took_s for test in tests), strict=True):
        if spent_s <= budget_s:
            by_file[test.file].append(test)
    files = sorted(by_file.values(), key=lambda file: median(test.took_s for test in file))
    return [test for file in files for test in file]


def _places_of_tests(root: Path, sources: list[Path], options: argparse.Namespace) -> list[str]:
    if options.tests:
        return list(options.tests)
    unit = sorted({test for source in sources for test in unit_tests_of(root, source)})
    wider = sorted({test for source in sources for test in wider_tests_of(root, source)})
    return [*unit, *([] if options.unit else wider), *options.also]


def _python_files(root: Path, place: str) -> list[Path]:
    found = (root / place).resolve()
    files = [found] if found.suffix == ".py" else found.rglob("*.py")
    return [file for file in files if file.is_relative_to(root / "dbgrains") and not file.stem.endswith("_pb2")]


def _parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="make mutants", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    made.add_argument("places", nargs="+", metavar="PLACE", help="folders or files below dbgrains/")
    made.add_argument("--count", type=int, default=40, help="mistakes to make, drawn at random; 0 for all")
    made.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10_000), help="repeats a draw")
    made.add_argument("--unit", action="store_true", help="run the tests of tests/unit only")
    made.add_argument("--also", nargs="+", default=[], metavar="TEST", help="more tests")
    made.add_argument("--tests", nargs="+", metavar="TEST", help="run these tests instead")
    made.add_argument("--only", nargs="+", type=int, metavar="N", help="try only these numbers of the draw")
    made.add_argument("--budget", type=float, default=math.inf, metavar="S", help="seconds of tests for each mistake")
    made.add_argument("--limit", type=float, default=8.0, metavar="S", help="seconds to spare before a test is late")
    return made


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # ends the tests that run, and removes the copy
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
