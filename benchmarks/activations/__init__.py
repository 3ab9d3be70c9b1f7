"""Benchmarks of activating, locating and hosting grains."""
