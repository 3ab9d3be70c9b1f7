"""Sends messages to a topic: directly (`publisher`), in batches (`producer`), or from an outbox (`stored_publish`)."""
