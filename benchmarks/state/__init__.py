"""Benchmarks of persistent state and queries."""
