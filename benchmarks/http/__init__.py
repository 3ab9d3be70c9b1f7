"""Benchmarks of calls over HTTP."""
