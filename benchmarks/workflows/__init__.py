"""Benchmarks of workflows."""
