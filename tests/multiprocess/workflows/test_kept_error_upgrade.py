"""Errors with `keep_class=True` cross a cluster of two releases, which continue each other's runs and keys."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.released.packages import PREVIOUS, environment_of, unpack

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")

PROGRAM = """
import asyncio, os, sys
from decimal import Decimal
from dbgrains import *

IS_NEW = "IS_NEW" in os.environ  # 0.6.0 has neither of the class options

class BankError(GrainError, **({"keep_class": True} if IS_NEW else {})):
    pass

class Overdrawn(BankError):
    code = "overdrawn"

    def __init__(self, missing):
        super().__init__("too little", details={"left": 1})
        self.missing = missing

def describe(error):
    return f"{type(error).__name__} {error.code} {error.details} {error} {getattr(error, 'missing', None)!r}"

async def echo(text: str) -> str:
    return text

class Account(Grain, **({"transactional": False} if IS_NEW else {})):
    balance = State(int, default=0)

    @transaction
    async def change(self, amount: int) -> int:
        self.balance.value += amount
        if self.balance.value < 0:
            raise Overdrawn(Decimal("2.50"))
        return self.balance.value

    @workflow
    async def transfer(self) -> str:
        try:
            await self.context.grain(Account, "other").change(-5)
        except GrainError as error:
            await workflow.step("refund" if isinstance(error, Overdrawn) else "report", echo, str(error))
            await workflow.wait("continue")
            return describe(error)

class Teller(Grain):
    async def pay(self) -> None:
        await self.context.grain(Account, "other").change(-5)

async def outcome_of(call):
    try:
        return await call
    except GrainError as error:
        return describe(error)

async def main():
    dsn, owner, action = sys.argv[1:]
    async with Cluster("bank", kinds=[Teller if action == "call" else Account], postgres=dsn) as cluster:
        transfer = cluster.grain(Account, owner).transfer.options(key="a")
        for amount, key in [(1, "a"), (-5, "b")]:
            print(">", await outcome_of(cluster.grain(Account, owner, idempotency_key=key).change(amount)))
        if action == "call":
            print(">", await outcome_of(cluster.grain(Teller, "main").pay()))
        elif action == "serve":
            run = await transfer.start()
            while (await run.status()).state == "running":
                await asyncio.sleep(0.05)
            print("ready", flush=True)
            await asyncio.to_thread(sys.stdin.read)
        else:
            await transfer.run.signal("continue")
            print(">", await transfer.run.result())

if __name__ == "__main__":
    asyncio.run(main())
"""

SCRIPT = ["bank.py"]
MODULE = ["-c", "import asyncio, sys; sys.path.append('.'); import bank; asyncio.run(bank.main())"]
NEW = {"IS_NEW": "1"}
PLAIN = "GrainError overdrawn {'left': 1} too little None"
KEPT = "Overdrawn overdrawn {'left': 1} too little Decimal('2.50')"


class Bank:
    def __init__(self, directory, dsn):
        self.directory, self.dsn = directory, dsn

    def process(self, environment, start, action):
        command = [sys.executable, *start, self.dsn, self.directory.name, action]
        return {"args": command, "cwd": self.directory, "env": os.environ | environment, "text": True}

    def run(self, environment, start, action):
        output = subprocess.check_output(**self.process(environment, start, action), timeout=120)
        return [line.removeprefix("> ") for line in output.splitlines() if line.startswith("> ")]

    @contextmanager
    def serving(self, environment, start):
        process = self.process(environment, start, "serve")
        with subprocess.Popen(**process, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as member:
            try:
                assert "ready\n" in member.stdout
                yield
                member.communicate(timeout=60)
            finally:
                member.kill()


@pytest.fixture(scope="module")
def server():
    with PostgresServer() as server:
        yield server


@pytest.fixture
def bank(tmp_path, server):
    (tmp_path / "bank.py").write_text(PROGRAM, encoding="utf-8")
    return Bank(tmp_path, server.dsn)


@pytest.mark.parametrize("is_rollback", [False, True])
def test_error_keeps_its_class_across_releases(bank, tmp_path, is_rollback):
    previous = NEW | environment_of(unpack(PREVIOUS, tmp_path))
    first, second = (NEW, previous) if is_rollback else (previous, NEW)
    with bank.serving(first, MODULE):
        assert bank.run(second, MODULE, "call") == ["1", KEPT, KEPT]

    assert bank.run(second, MODULE, "resume") == ["1", KEPT, KEPT]


def test_error_that_was_recorded_without_its_class_replays_as_a_plain_one(bank, tmp_path):
    with bank.serving(environment_of(unpack("0.6.0", tmp_path)), MODULE):
        pass

    assert bank.run(NEW, MODULE, "resume") == ["1", KEPT, PLAIN]


def test_error_of_a_script_keeps_its_class_where_that_file_is_imported(bank):
    with bank.serving(NEW, SCRIPT):
        assert bank.run(NEW, MODULE, "call") == ["1", KEPT, KEPT]

    assert bank.run(NEW, MODULE, "resume") == ["1", KEPT, KEPT]
