"""Redis and Valkey: leases, activation records, state, membership, reminders and topics.

Start with `identity`. Each store's atomic operations are the Lua scripts in `lua/`, and `client` runs them.
"""
