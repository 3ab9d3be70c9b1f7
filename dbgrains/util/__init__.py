"""Helpers that need neither an event loop nor a logger.

time and pacing    clock, backoff, circuit_breaker, token_bucket
text               spelling, visible_text
Python             can_wait, introspection, stacks, subclasses
"""
