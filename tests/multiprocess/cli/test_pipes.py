"""A command whose output goes to a slow reader."""

import fcntl
import os
import select
import signal
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.multiprocess, pytest.mark.skipif(sys.platform != "linux", reason="resizes a pipe")]

PIPE_BYTES = 4096


def test_interrupted_write_loses_no_output():
    command = [sys.executable, "-m", "dbgrains", "schema"]
    expected = subprocess.check_output(command)
    assert len(expected) > PIPE_BYTES
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    with (
        subprocess.Popen(command, stdout=writing, env=os.environ | {"PYTHONUNBUFFERED": "1"}) as process,
        os.fdopen(reading, "rb") as output,
    ):
        os.close(writing)
        select.select([output], [], [])  # its one write has begun, and cannot end
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        process.send_signal(signal.SIGCONT)

        assert output.read() == expected
