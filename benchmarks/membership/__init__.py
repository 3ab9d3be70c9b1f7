"""Benchmarks of gossip, failover and graceful shutdown."""
