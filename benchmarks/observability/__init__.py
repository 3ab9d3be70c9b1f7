"""Benchmarks of the cost of tracing and of the dashboard."""
