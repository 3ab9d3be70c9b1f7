"""Calls with JSON, for callers without the grain's class: the HTTP gateway and `dbgrains call`."""
