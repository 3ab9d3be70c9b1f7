"""Benchmarks of pub/sub."""
