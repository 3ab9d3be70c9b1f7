"""A member with a pending save, which gets a second signal while its grain stops."""

import asyncio
import signal
import subprocess
import sys

import dbgrains


class Page(dbgrains.Grain):
    views = dbgrains.State(int, default=0)

    async def record(self) -> None:
        self.views.value += 1
        self.views.save_later(within=60)

    async def on_stopping(self) -> None:
        await asyncio.sleep(float(sys.argv[2]))
        signal.raise_signal(signal.Signals[sys.argv[1]])
        await asyncio.sleep(0.1)
        print("the grain has stopped", flush=True)


async def visit(cluster):
    await cluster.grain(Page, "home").record()
    signal.raise_signal(signal.Signals[sys.argv[1]])
    await asyncio.Event().wait()


def signal_twice(name, apart_s):
    done = subprocess.run([sys.executable, __file__, name, str(apart_s)], capture_output=True, text=True, check=False)
    print(f"{name}: exit code {done.returncode}, graceful: {'the grain has stopped' in done.stdout}")


if __name__ == "__main__":
    sys.exit(dbgrains.run(dbgrains.Cluster("site", kinds=[Page]), until=visit))
