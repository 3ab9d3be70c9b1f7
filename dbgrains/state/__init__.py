"""Declared states: values, maps and lists that a grain class says its grains keep.

    class Hall(Grain):
        sold = State(int, default=0)
        seats = StateMap(str, Seat)
        lines = StateList(str, maxlen=200)

* Declarations: `value` (start here, then `saved_value`), `map` and `list`. `declaration` loads all three before
  `on_started`, and `renames` checks them against the stored data. `codec` encodes a value, and upgrades old ones.
* Writes: `session` writes the `changes` of one activation, and handles failures. `pending_commit` delays stored calls.
* Transactions: `block` is the commit path of `transaction` and of the older `atomic`. `draft`, `sharing` and
  `write_lock` isolate a transaction.
* Operations: `reader` shows state to operators, `forgetting` deletes a grain, `unused` expires inactive grains, and
  `export` copies grains to another database.
* `redis_grain_state` is the older form of a value, which a grain loads itself.

How is a state saved and fenced? `session` gives each write the fencing token of the activation, and the version that
the write replaces, to a `StateStore` (`dbgrains/interfaces/state_store`). The store writes only if no newer activation
has the identity, and if the version is the stored one. In Redis that is one script,
`dbgrains/backends/redis/lua/identity/write.lua`; `dbgrains/state/store_selection` says which store a cluster uses.
"""
