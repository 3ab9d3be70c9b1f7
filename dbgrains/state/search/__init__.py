"""Indexes on declared state, and the searches of `cluster.find`."""
