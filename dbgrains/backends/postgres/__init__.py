"""PostgreSQL: state, indexes, reminders and topics.

Start with `state`, where `PostgresTransaction.write` fences state writes. `pool` connects and `url` parses URLs.
"""
