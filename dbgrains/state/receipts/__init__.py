"""Receipts: the records by which a `@transaction` method recognizes a duplicate. Start with `exactly_once`.

keyed_call, stored_keys         idempotency keys, with `answer` and `key_after_call`
job_journal                     jobs
message_dedup                   topic messages, with `handled_ranges` and `call_numbers`
"""
