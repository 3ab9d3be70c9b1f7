"""Receipts: the records by which a `@transaction` method recognizes a duplicate. Start with `exactly_once`.

keyed_call, stored_keys         idempotency keys, with `answer`, `key_after_call` and `key_limit`
key_entries, key_sweep          their stored form, expiry and erasure
job_journal                     jobs
message_dedup                   topic messages, with `handled_ranges` and `call_numbers`
"""
