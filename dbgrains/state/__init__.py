"""Declared states: values, maps and lists that a grain class says its grains keep.

    class Hall(Grain):
        sold = State(int, default=0)
        seats = StateMap(str, Seat)
        lines = StateList(str, maxlen=200)

Start reading with `value`. `map` and `list` are the other two kinds of state, and `declaration` is what the three have
in common: it loads them before `on_started`. `session` saves the states of one activation, and decides what happens
after a failure. `changes` are what it writes. `block` collects them for one commit, for `transaction` and the older
`atomic`; `draft` and `write_lock` isolate a transaction. `codec` makes bytes of a value,
and knows the older forms of it. `reader` shows the states to operators. `forgetting` removes all that is stored for a
grain, `unused` does so after a time, and `export` takes it to another database. `redis_grain_state` is the older form
of a value, which a grain loads itself.

How is a state saved and fenced? `session` gives each write the fencing token of the activation, and the version that
the write replaces, to a `StateStore` (`dbgrains/grains/state_store`). The store writes only if no newer activation has
the identity, and if the version is the stored one. In Redis that is one script,
`dbgrains/storage/redis_scripts/write.lua`; `dbgrains/storage/state_stores` says which store a cluster uses.
"""
