"""Run a simulated cluster for two periods, idle and in steady use. Exits with 1 if anything grows in the second."""

import argparse
import logging
import random
import sys

import structlog

from tests.simulation.support.ageing import growth
from tests.support.progress import say


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("hours", type=int, nargs="?", default=7 * 24, help="of each period")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    options = parser.parse_args()
    if options.hours < 1:
        parser.error("hours must be at least 1")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    say(f"seed {options.seed}, two periods of {options.hours} hours")
    for use in ("steady", "idle"):
        if grown := growth(hours=options.hours, is_idle=use == "idle", seed=options.seed):
            say(f"FAILED: {use}: {grown}")
            return 1
        say(f"{use}: nothing grew")
    return 0


if __name__ == "__main__":
    sys.exit(main())
