"""One stop request arrives twice, as under systemd with `uv run`."""

from tests.released.programs._stopped_member import signal_twice

signal_twice("SIGTERM", apart_s=0)
