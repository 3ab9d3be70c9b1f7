"""The worker processes of `dbgrains run`: their number, their supervision and their probes."""
