"""Runs a request at most once per idempotency key, within one activation. Start with `deduplication`."""
