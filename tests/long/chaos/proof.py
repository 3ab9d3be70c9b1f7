"""Checks under random faults:

python -m tests.long.chaos.proof [--minutes 10] [--seed 1] [--postgres-alone | --bank redis]

Injects random faults into clusters of five members, while three clients increment counters and transfer money. Two
checkers search the recorded calls for an order that explains the responses. Then a bank runs on each database, and is
audited. The report is build/proof/index.html, next to the call histories. Exits with status 1 on a violation.
"""

import argparse
import asyncio
import logging
import math
import os
import random
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import structlog

from dbgrains import RequestError
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import free_port
from tests.long.chaos.accounts import Account, Book
from tests.long.chaos.bank_deployment import a_bank
from tests.long.chaos.deployment import Deployment
from tests.long.chaos.drawn_faults import (
    BANK_MEMBER_FAULTS,
    BANK_POSTGRES_FAULTS,
    BANK_REDIS_FAULTS,
    CLOCK_LIBRARIES,
    FAILING_OVER,
    FORGETTING,
    KEEPING,
    MEMBER_FAULTS,
    RESTARTING,
    Fault,
    RedisWithAClock,
)
from tests.long.chaos.faults_of_copies import LAGGING_REPLICA, STAGING_COPY
from tests.long.chaos.history import Judgement, build_porcupine, histories, judge
from tests.long.chaos.judge import Call, double_activations
from tests.long.chaos.member import DATABASE, LOOKUPS, POSTGRES_ALONE, WITH_THE_LOOKUP, now
from tests.long.chaos.page import write_page
from tests.long.chaos.soaks import rounds
from tests.long.chaos.supervised import WORKER_FAULTS, SupervisedDeployment
from tests.support.progress import say
from tests.support.redis_deployments import SentinelServers

IDENTITIES = 24
PAUSE_S = 0.3
CLUSTER_MINUTES_MAX = 5.0
"""Then another cluster begins, so that histories stay short enough to be judged."""

SETTLED_S = 120.0
"""Money that was sent arrives within this time after the last fault: its call is repeated with growing pauses."""

FOLDER = Path("build/proof")

ENDED_BY_FAULTS = {0, -9, -14}
"""A member that left, one that was killed, and one that the kernel ended because it stood still beyond its lease."""


@dataclass(frozen=True)
class Setting:
    """What a cluster is made of, and what may happen to its database."""

    lookup: str
    store: str
    redis: str
    faults: Sequence[Fault]

    def __str__(self) -> str:
        return f"{self.lookup} lookup, accounts in {self.store}, {self.redis}"


class BankSetting(Setting):
    def __str__(self) -> str:
        return f"the bank in {self.store}, {self.redis}"

    def faults_named(self, text: str) -> list[Fault]:
        return [fault for fault in (*BANK_MEMBER_FAULTS, *self.faults) if text in fault.name]


class WorkersSetting(Setting):
    def __str__(self) -> str:
        return f"four workers of two supervisors, {super().__str__()}"


WORKERS = [
    WorkersSetting(DATABASE, "Redis", "one Redis server with a file", KEEPING),
    WorkersSetting("partition", "PostgreSQL", "no Redis", RESTARTING),
]

_OF_COPIES = (LAGGING_REPLICA, STAGING_COPY)

BANKS = {
    "redis": BankSetting(DATABASE, "Redis", "with Sentinels and replicated writes", BANK_REDIS_FAULTS + _OF_COPIES),
    "postgres": BankSetting("partition", "PostgreSQL", "no Redis", BANK_POSTGRES_FAULTS + _OF_COPIES),
}

WITHOUT_REDIS = Setting("partition", "PostgreSQL", "no Redis", RESTARTING)

SETTINGS = [
    Setting(DATABASE, "Redis", "one Redis server with a file", KEEPING),
    *(
        Setting(lookup, "PostgreSQL", redis, faults)
        for lookup in LOOKUPS
        for redis, faults in (("one Redis server", FORGETTING), ("Redis with Sentinels", FAILING_OVER))
    ),
    WITHOUT_REDIS,
    *WORKERS,
    *BANKS.values(),
]


@dataclass
class Hurt:
    """A fault, and when it was healed."""

    fault: Fault
    detail: str
    began: float
    healed: float
    answered_s: float = 0.0
    """How long after that the last grain answered a new call."""

    def __str__(self) -> str:
        return f"{self.fault.name}: {self.detail}" if self.detail else self.fault.name


@dataclass
class Run:
    """What happened to one cluster, and what was found. Times are in seconds from its beginning."""

    setting: Setting
    began: float
    ended: float = 0.0
    faults: list[Hurt] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    judgements: list[Judgement] = field(default_factory=list)
    broken: list[str] = field(default_factory=list)
    """What else was promised, and did not hold."""
    audited: str = ""
    """The numbers of a bank's requests."""

    @property
    def is_right(self) -> bool:
        return not self.broken and not any(judgement.is_wrong for judgement in self.judgements)


@asynccontextmanager
async def deploy(
    setting: Setting, postgres: str, lease: str, seed: int, pause_s: float = PAUSE_S
) -> AsyncIterator[Deployment]:
    """A cluster under load."""
    accounts = WITH_THE_LOOKUP if setting.store == "Redis" else postgres
    async with AsyncExitStack() as stack:
        servers: SentinelServers | RedisWithAClock | PostgresServer
        if setting.redis == WITHOUT_REDIS.redis:
            port = free_port()  # the proxies need TCP
            settings = ["listen_addresses=127.0.0.1", f"port={port}", "max_connections=100"]
            servers = stack.enter_context(PostgresServer(settings=settings))
            url, ports, accounts = f"postgresql://postgres@127.0.0.1:{port}/postgres", [port], POSTGRES_ALONE
        elif setting.redis == "Redis with Sentinels":
            servers = await stack.enter_async_context(SentinelServers(down_after_s=0.5))
            url, ports = servers.url, [sentinel.port for sentinel in servers.sentinels]
        else:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dbgrains-proof-")))
            made = RedisWithAClock(folder, persistent=setting.store == "Redis")
            servers = await stack.enter_async_context(made)
            url, ports = servers.url, [servers.port]
        deployment = (SupervisedDeployment if setting in WORKERS else Deployment)(
            url, redis_ports=ports, lease=lease, lookup=setting.lookup, identities=IDENTITIES,
            accounts=accounts, seed=seed, anywhere=True,
        )  # fmt: skip
        deployment.servers, deployment.pause_s = servers, pause_s
        stack.callback(shutil.rmtree, deployment.folder, ignore_errors=True)
        yield await stack.enter_async_context(deployment)


async def run(
    setting: Setting,
    postgres: str,
    lease: str,
    seed: int,
    minutes: float,
    porcupine: Path | None,
    pause_s: float = PAUSE_S,
) -> Run:
    """Inject faults into one cluster for the given duration, and check its responses."""
    draw = random.Random(f"{seed} {setting}")
    async with deploy(setting, postgres, lease, seed, pause_s) as deployment:
        done = Run(setting, now())
        member_faults = WORKER_FAULTS if setting in WORKERS else MEMBER_FAULTS
        if setting in WORKERS:  # each alone first, because a database outage would hide a wrong proof of death
            for fault in WORKER_FAULTS:
                await _one_round(deployment, [fault], draw, done)
        while now() < done.began + 60 * minutes:
            pair = [draw.choice(member_faults), draw.choice(setting.faults)]
            await _one_round(deployment, [draw.choice(pair)] if draw.random() < 0.5 else pair, draw, done)
        await deployment.stop_calling()
        done.calls = deployment.calls()
        books = await _settled(deployment, done)
        done.ended = now()
        done.broken += [f"two activations acted: {found}" for found in double_activations(deployment.effects())]
    done.judgements = await judge(histories(done.calls, books, done.ended), porcupine)
    return done


async def run_bank(setting: BankSetting, *, lease: str, seed: int, minutes: float, only: str = "") -> Run:
    """Inject each fault at least once, and audit the bank. `only` selects faults by name, and injects them alone."""
    draw = random.Random(f"{seed} {setting}")
    async with a_bank(setting.store, lease=lease, seed=seed) as deployment:
        done, deployment.minutes = Run(setting, now()), minutes
        for fault in rounds(deployment, setting.faults_named(only), draw):
            other = draw.choice(BANK_MEMBER_FAULTS if fault.is_of_database else setting.faults)
            await _one_round(deployment, [fault] if only or draw.random() < 0.5 else [fault, other], draw, done)
        await deployment.stop_calling()
        done.broken += await deployment.customers.check(SETTLED_S)
        done.calls, done.audited, done.ended = deployment.calls(), str(deployment.customers), now()
    return done


async def _one_round(deployment: Deployment, chosen: Sequence[Fault], draw: random.Random, done: Run) -> None:
    """One fault, or two concurrent faults: one of a member and one of the database."""
    hurt = await asyncio.gather(*(_hurt(deployment, fault, draw) for fault in chosen))
    done.faults += hurt
    healed = now()
    try:
        answered_s = await deployment.answers(healed)
    except TimeoutError as error:
        done.broken.append(f"after {' and '.join(map(str, hurt))}: {error}")
        answered_s = math.inf
    for one in hurt:
        one.answered_s = answered_s
    for node in deployment.nodes:  # only now, because a process takes time to exit
        code = deployment.members[node].exit_code
        if code is not None:
            if code not in ENDED_BY_FAULTS:
                done.broken.append(f"member {node} ended with {code}: {deployment.members[node].output[-300:]}")
            await deployment.restart(node)


async def _hurt(deployment: Deployment, fault: Fault, draw: random.Random) -> Hurt:
    began = now()
    detail = await fault.hurt(deployment, draw)
    return Hurt(fault, detail, began, now())


async def _settled(deployment: Deployment, done: Run) -> dict[str, Book]:
    """The stored state of the accounts, once all transfers have arrived."""
    sent = [call for call in done.calls if call.to]
    deadline = now() + SETTLED_S
    while True:
        books, wrong = dict[str, Book](), list[str]()
        for identity in sorted(deployment.of_kind("a")):
            try:
                books[identity] = await deployment.client.grain(Account, identity, timeout=10.0).read()
            except RequestError as error:
                wrong.append(f"account {identity} can't be read: {type(error).__name__}: {error}")
        wrong += [
            f"transfer {call.change} is in one of its two accounts"
            for call in sent
            if {call.identity, call.to} <= books.keys()
            and (call.change in books[call.identity].changes) != (call.change in books[call.to].changes)
        ]
        if not wrong or now() > deadline:
            done.broken += wrong
            return books
        await asyncio.sleep(1)


def _said_by(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def about_run(target: str, seed: int) -> dict[str, str]:
    """The facts with which a reader can repeat this run of a make target."""
    arguments = shlex.join(sys.argv[1:])
    return {
        "command": f'make {target} ARGS="{arguments}"' if arguments else f"make {target}",
        "seed": str(seed),
        "commit": _said_by("git", "log", "-1", "--format=%h of %as"),
        "Python": sys.version.split()[0],
        "processors": str(os.cpu_count()),
    }


def _about(options: argparse.Namespace) -> dict[str, str]:
    return about_run("proof", options.seed) | {
        "porcupine": "1.3.1" if shutil.which("go") else "not run: there is no Go here",
        "clock of Redis": "set by libfaketime" if CLOCK_LIBRARIES else "not set: libfaketime is not installed",
    }


async def prove(options: argparse.Namespace) -> bool:
    """Run all clusters, and rewrite the report after each. Return whether all guarantees held."""
    porcupine, about = None if options.bank else build_porcupine(), _about(options)
    settings = [setting for setting in SETTINGS if setting.lookup in options.lookup.split(",")]
    if options.postgres_alone:
        settings = [WITHOUT_REDIS]
    if options.workers:
        settings = [*WORKERS]
    times = math.ceil(options.minutes / len(settings) / CLUSTER_MINUTES_MAX)
    if options.bank:
        settings, times = [BANKS[options.bank]], 1
    minutes, runs = options.minutes / len(settings) / times, list[Run]()
    options.folder.mkdir(parents=True, exist_ok=True)
    with PostgresServer() as postgres:
        for number, setting in enumerate(settings * times):
            say(f"{setting}: {60 * minutes:.0f} s")
            seed = options.seed + number
            if isinstance(setting, BankSetting):
                done = await run_bank(setting, lease=options.lease, seed=seed, minutes=minutes, only=options.fault)
            else:
                done = await run(setting, postgres.dsn, options.lease, seed, minutes, porcupine, options.pause)
            say(f"  {len(done.faults)} faults, {len(done.calls):,} calls, {'right' if done.is_right else 'WRONG'}")
            runs.append(done)
            encoder = msgspec.json.Encoder()
            (options.folder / f"calls-{number + 1}.jsonl").write_bytes(encoder.encode_lines(done.calls))
            write_page(options.folder / "index.html", runs, about)
    say(f"{options.folder / 'index.html'}")
    return all(one.is_right for one in runs)


def main() -> int:
    """The command line."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--minutes", type=float, default=10.0, help="for all clusters together, without their starts")
    made.add_argument("--seed", type=int, default=1)
    made.add_argument("--lookup", default=",".join(LOOKUPS), help="some of these, comma separated")
    only = made.add_mutually_exclusive_group()
    only.add_argument("--bank", choices=BANKS, help="run only the bank, on this database")
    only.add_argument("--postgres-alone", action="store_true", help="run only the cluster without Redis")
    only.add_argument("--workers", action="store_true", help="run only `dbgrains run --workers`, with fast failover")
    made.add_argument("--fault", default="", help="with --bank: only the faults with this text in their name")
    made.add_argument("--lease", default="default", choices=["fast", "default"])
    made.add_argument("--pause", type=float, default=PAUSE_S, help="seconds between a client's calls to one grain")
    made.add_argument("--folder", type=Path, default=FOLDER)
    options = made.parse_args()
    if unknown := set(options.lookup.split(",")) - set(LOOKUPS):
        made.error(f"--lookup: {', '.join(sorted(unknown))} is none of {', '.join(LOOKUPS)}")
    if options.fault and not (options.bank and BANKS[options.bank].faults_named(options.fault)):
        made.error("--fault: needs --bank, and a part of a fault's name, such as 'lagging' or 'staging'")
    if options.minutes <= 0:
        made.error(f"--minutes: got {options.minutes:g}, expected a number above 0")
    if binaries() is None:
        made.error("accounts are kept in PostgreSQL, which is not installed: apt install postgresql")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # PostgreSQL must end with this process
    return 0 if asyncio.run(prove(options)) else 1


if __name__ == "__main__":
    sys.exit(main())
