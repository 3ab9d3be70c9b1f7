"""The rehearsal's cluster, and what its operator can do: fill it, deploy code, and run commands."""

import asyncio
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

from dbgrains.testing.member_process import MemberProcess
from tests.long.chaos.bank_deployment import DATABASES, PAUSE_S, BankDeployment
from tests.long.chaos.deployment import NODES, STARTING_S
from tests.released.packages import PREVIOUS, ROOT, environment_of, unpack
from tests.support import wallets

ROLLBACK_S = 30.0
"""The time allowed on an idle machine for the rollback to the previous release and the second upgrade."""


class Production(BankDeployment):
    """Three members, at first of the previous release. There are no proxies, which would limit the throughput."""

    member_module = "tests.long.chaos.rehearsal.member"
    reading_gifts = 1 / 6
    """The backlog saturates the members. Each read then ends a group, so more would exceed what one grain can serve."""
    routes = wallets.ONLY_ARGUMENTS

    def __init__(self, store: str, servers, *, seed: int, logs: Path) -> None:
        super().__init__(servers.url, lease="default", accounts=DATABASES[store][1], seed=seed, nodes=NODES[:3])
        self.store, self.servers, self.pause_s = store, servers, PAUSE_S
        self._tree = self.previous_release = unpack(PREVIOUS, self.folder)
        self.environment = environment_of(self._tree) | {"REHEARSAL_LOGS": str(logs), "REHEARSAL_CODE": "original"}
        self.midnight = 0.0
        """The timestamp at which interest is due."""
        self.retention_s = 0.0

    async def fill(self, size: int, *, slowdown: float) -> None:
        """Let a lone member of the previous release store the savers' data, by ordinary calls.

        Timers and expiry times are fixed when they are stored, and no clock is faked. So the data without them comes
        first, and its duration predicts when this machine will reach midnight and the expiry. A machine that is
        idle now may be busy later, so that duration counts as at least `slowdown` times its CPU time.
        """
        began, cpu_before_s = time.time(), os.times().children_user
        await self._store("lasting", size)
        lasting_s = max(time.time() - began, slowdown * (os.times().children_user - cpu_before_s))
        rollback_s = ROLLBACK_S * slowdown
        self.midnight = time.time() + 60 + rollback_s + 2.4 * lasting_s
        self.retention_s = 90 + rollback_s + 1.8 * lasting_s
        self.environment["REHEARSAL_RETENTION_S"] = str(self.retention_s)
        await self._store("timed", size)

    async def start(self, node: str) -> MemberProcess:
        return self._checked(await super().start(node))

    async def deploy(self, code: str, *, tree: Path = ROOT) -> None:
        """Replace one member at a time with the dbgrains of `tree` and this version of `savings`."""
        self._tree = tree
        self.environment |= environment_of(tree) | {"REHEARSAL_CODE": code}
        for node in self.nodes:
            exit_code = await self.members[node].terminate()
            assert exit_code == 0, f"member {node} exited with {exit_code}"
            await self.restart(node)

    async def command(
        self, line: str, *, code: str, tree: Path = ROOT, stdin: str = "", expected_status: int = 0
    ) -> str:
        """Run the `dbgrains` command of `tree` with this version of `savings`, and return its output."""
        variables = {"REHEARSAL_CODE": code, "REHEARSAL_ARGUMENTS": shlex.join(self.arguments("operator"))}
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-m", "dbgrains", *line.split(), "--program", f"{self.member_module}:program"],
            env=os.environ | self.environment | environment_of(tree) | variables,
            input=stdin,
            capture_output=True,
            text=True,
        )
        output = done.stdout[-1000:] + done.stderr[-1000:]
        assert done.returncode == expected_status, f"`dbgrains {line}` exited with {done.returncode}: {output}"
        return done.stdout

    async def _store(self, part: str, size: int) -> None:
        arguments = [*self.arguments("filler"), f"--store={part}", f"--size={size}", f"--midnight={self.midnight}"]
        async with await MemberProcess.start(
            self.member_module, *arguments, environment=self.environment, ready_timeout_s=STARTING_S
        ) as filler:
            assert await self._checked(filler).wait(timeout_s=300 + size / 10) == 0, "see filler.log"

    def _checked(self, member: MemberProcess) -> MemberProcess:
        facts = member.announcement
        assert Path(facts["package"]).parents[1] == self._tree, facts
        assert facts["code"] == self.environment["REHEARSAL_CODE"], facts
        return member
