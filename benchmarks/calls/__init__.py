"""Benchmarks of local and remote calls."""
