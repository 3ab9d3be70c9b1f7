"""PostgreSQL: state, indexes, reminders and topics. Start with `state`; `pool` connects, `url` parses URLs."""
