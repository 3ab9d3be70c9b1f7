"""A second Ctrl-C, or a SIGTERM after two seconds, exits immediately."""

from tests.released.programs._stopped_member import signal_twice

signal_twice("SIGINT", apart_s=0)
signal_twice("SIGTERM", apart_s=2.05)
