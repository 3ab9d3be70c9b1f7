"""A client of the chaos tests: calls its grains in a loop, and records the outcome of each call.

Each line of its file is a `Call`, in JSON.
"""

import asyncio
import itertools
import random
import signal
import sys
import traceback
from pathlib import Path

import msgspec

from dbgrains import ActorFailedError, Cluster, RequestError
from dbgrains.testing.member_process import announce, parent_gone
from tests.long.chaos.accounts import Account, Statement
from tests.long.chaos.judge import Call
from tests.long.chaos.member import ACCOUNT, Count, Increment, cluster_of, kind_of, now, parser

TIMEOUT_S = 20.0
"""Above every fail-over: a call waits for its grain to come back, and how long it waited is what is measured."""

DECLINED_PAUSE_S = 0.1
TRANSFERS = 0.3
"""Of the changes to accounts; the others put money into one."""

AMOUNT_MAX = 9


class Driver:
    """Calls identities, each of them once at a time."""

    def __init__(self, cluster: Cluster, name: str, accounts: list[str], draw: random.Random) -> None:
        self.cluster = cluster
        self.name = name
        self.accounts = accounts
        self.log: list[Call] = []
        self._draw = draw
        self._numbers = itertools.count(1)

    async def drive(self, identity: str, pause_s: float) -> None:
        """One identity's calls, one after another."""
        while True:
            call = self._next(identity)
            answered: Count | Statement | None = None
            outcome = "CancelledError:may_have_run"
            try:
                answered, outcome = await self._ask(call), "ok"
            except RequestError as error:
                inner = f"({error.type_name})" if isinstance(error, ActorFailedError) else ""
                outcome = f"{type(error).__name__}{inner}:{error.outcome.value}"
            except Exception as error:  # noqa: BLE001  a call may raise nothing else: have it counted, and go on
                outcome = f"{type(error).__name__}:undocumented"
                traceback.print_exception(error)
            finally:
                self._note(call, outcome, answered)
            await asyncio.sleep(pause_s if answered is not None else pause_s + DECLINED_PAUSE_S)

    def _next(self, identity: str) -> Call:
        call = Call(now(), 0.0, identity, "", client=self.name)
        if identity not in self.accounts:
            return call
        to = self._draw.choice(self.accounts) if self._draw.random() < TRANSFERS else ""
        return msgspec.structs.replace(
            call,
            change=f"{self.name}.{next(self._numbers)}",
            amount=self._draw.randint(1, AMOUNT_MAX),
            to="" if to == identity else to,
        )

    async def _ask(self, call: Call) -> Count | Statement:
        if not call.change:
            count = await self.cluster.request(call.identity, kind_of(call.identity), Increment(), timeout=TIMEOUT_S)
            assert isinstance(count, Count)
            return count
        account = self.cluster.grain(Account, call.identity, timeout=TIMEOUT_S)
        if call.to:
            return await account.send(call.change, call.amount, call.to)
        return await account.put(call.change, call.amount)

    def _note(self, call: Call, outcome: str, answered: Count | Statement | None) -> None:
        ended = msgspec.structs.replace(call, ended=now(), outcome=outcome)
        if isinstance(answered, Statement):
            ended = msgspec.structs.replace(ended, value=answered.changes, balance=answered.balance)
        elif answered is not None:
            ended = msgspec.structs.replace(ended, value=answered.value)
        if answered is not None:
            ended = msgspec.structs.replace(ended, token=answered.token, member=answered.member)
        self.log.append(ended)


async def serve() -> None:
    """Until the parent closes our input, or a SIGTERM."""
    made = parser()
    made.add_argument("--calls", required=True)
    made.add_argument("--identities", required=True)
    made.add_argument("--pause", type=float, required=True)
    made.add_argument("--seed", type=int, default=0)
    options = made.parse_args()
    identities = options.identities.split(",")
    path = Path(options.calls)
    cluster = cluster_of(options, client=True)
    await cluster.start_client()
    accounts = [identity for identity in identities if kind_of(identity) == ACCOUNT]
    driver = Driver(cluster, path.name, accounts, random.Random(f"{options.seed} {path.name}"))
    encode = msgspec.json.Encoder().encode_lines
    with path.open("ab", buffering=0) as file:  # noqa: ASYNC230  some lines now and then
        calling = [asyncio.create_task(driver.drive(identity, options.pause)) for identity in identities]
        gone = asyncio.create_task(parent_gone())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, gone.cancel)
        announce(ready=True)
        while not gone.done():
            await asyncio.wait([gone], timeout=0.2)
            written, driver.log = driver.log, []
            file.write(encode(written))
        for task in calling:
            task.cancel()
        await asyncio.gather(*calling, return_exceptions=True)
        file.write(encode(driver.log))
    await cluster.shutdown()


if __name__ == "__main__":
    asyncio.run(serve())
    sys.exit(0)
