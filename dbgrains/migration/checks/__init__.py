"""Tries the current code on stored data, without changing it. Start with `value_check`, and then `state_check`."""
