"""PostgreSQL: state, indexes, reminders and topics. Start with `state`; `pool` manages the connections."""
