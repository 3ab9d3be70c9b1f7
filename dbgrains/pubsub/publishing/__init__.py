"""Sends messages to a topic: directly (`publisher`), in batches (`producer`), or from an outbox (`stored_publish`).

`producer_queue` holds the messages that a producer has not sent yet.
"""
