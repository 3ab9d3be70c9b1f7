"""Redis and Valkey: leases, activation records, state, membership, reminders and topics.

    identity             `RedisIdentityStorage`, which combines the next three
    identity_records     leases and activation records, for the database identity lookup
    identity_state       the values, maps and lists of grains
    identity_indexes     the indexes of that state
    membership           the member list
    reminders            reminders and jobs
    subscribers          subscriptions, with the messages of persistent topics in `message_log`

Start with `identity_records`. Each store's atomic operations are Lua scripts in `lua/`, which `client` runs. State
writes are fenced by `check_writer` in `lua/identity/_writer.lua`; data loss is detected in `lua/identity/_history.lua`.
"""
