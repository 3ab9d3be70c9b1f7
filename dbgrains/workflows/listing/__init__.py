"""Finds runs by workflow and state, in the index that `runs/state_index` writes. Start with `search`."""
