"""A grain needs seconds to stop. The shutdown waits for its save, takes no longer, and logs no warning."""

import asyncio

from structlog.testing import capture_logs

from dbgrains import Grain, State
from tests.released.programs._one_member import simulate


class Upload(Grain):
    flushed = State(bool, default=False)

    async def is_flushed(self) -> bool:
        return self.flushed.value

    async def on_stopping(self) -> None:
        await asyncio.sleep(int(self.context.identity))
        await self.flushed.save(True)


async def scenario(sim, member):
    for seconds in (1, 4):
        await member.process.run(member.cluster.grain(Upload, seconds).is_flushed())
        started = sim.now
        with capture_logs() as logs:
            await member.leave()
        warnings = [one["event"] for one in logs if one["log_level"] not in ("debug", "info")]
        print(f"shutdown: {sim.now - started:.0f} s, warnings: {warnings}")
        member = await sim.add_member("host")
        print("saved:", await member.process.run(member.cluster.grain(Upload, seconds).is_flushed()))


simulate(scenario, Upload)
