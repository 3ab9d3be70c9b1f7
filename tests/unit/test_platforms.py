"""Other platforms, imitated in a subprocess by their documented differences from Linux with glibc."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

pytestmark = pytest.mark.slow

COUNTER = """
import asyncio
from dbgrains import Cluster, Grain
from dbgrains.testing.cluster_fixture import cluster_of

class Counter(Grain):
    async def add(self, amount: int) -> int:
        return amount + 1
"""


def output_of(*parts, **environment):
    command = [sys.executable, "-c", "\n".join(map(dedent, parts))]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | environment, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_windows_runs_in_memory_or_suggests_wsl():
    windows = """
        import asyncio, subprocess, sys
        sys.modules["fcntl"] = None

        class Proactor(asyncio.SelectorEventLoop):
            def add_reader(self, *_):
                raise NotImplementedError
        """
    application = """
        from dbgrains import RemoteConfig
        from dbgrains.errors import ConfigError

        async def main():
            async with Cluster("shop", kinds=[Counter]) as cluster:
                assert await cluster.grain(Counter, "a").add(1) == 2
            try:
                async with Cluster("shop", kinds=[Counter], remote=RemoteConfig()):
                    pass
            except ConfigError as error:
                print(error)

        with asyncio.Runner(loop_factory=Proactor) as runner:
            runner.run(main())
        """

    assert "WSL" in output_of(windows, COUNTER, application)


def test_pure_python_protobuf_works():
    application = r"""
        from dbgrains.remote.frame import Frame, FrameDecoder, MalformedFrameError

        hello = Frame(hello={"member_id": "abcd"}).SerializeToString()
        nested_groups = b"\xfb\x7f" * 50_000 + b"\xfc\x7f" * 50_000
        length_of_2_gb = b"\xfa\x7f\xff\xff\xff\xff\x07"
        for data in (hello.replace(b"abcd", b"\xff" * 4), nested_groups, length_of_2_gb, b"\xff" * 100_000):
            try:
                FrameDecoder(str, names_max=10, message_bytes_max=2**20).decode(data)
            except MalformedFrameError:
                continue
            raise AssertionError(f"accepted {data[:20]}")

        async def main():
            async with cluster_of(2, kinds=[Counter]) as cluster:
                for member in cluster.members:
                    assert await member.grain(Counter, "a").add(1) == 2

        asyncio.run(main())
        """

    assert "pure Python" in output_of(COUNTER, application, PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION="python")


def test_macos_lease_clock_includes_sleep():
    macos = """
        import asyncio, sys, time
        sys.platform = "darwin"
        del time.CLOCK_BOOTTIME
        time.clock_gettime = {time.CLOCK_MONOTONIC: 42.5}.get

        from dbgrains.util.clock import SystemClock
        print(SystemClock().boottime())
        """

    assert output_of(macos) == "42.5\n"
