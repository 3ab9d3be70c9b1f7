"""Redis and Valkey: leases, activation records, state, membership, reminders and topics.

Start with `identity`. Each store's atomic operations are Lua scripts in `lua/`, which `client` runs. State writes are
fenced by `check_writer` in `lua/identity/_writer.lua`; data loss is detected in `lua/identity/_history.lua`.
"""
