"""Logging. `logger` writes events with fields.

`log_summary` aggregates an event that many objects emit at once, and `throttle` limits the rate of one.
"""
