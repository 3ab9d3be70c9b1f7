"""Collects the changes of one grain, and sends them as one fenced write. Start with `transaction`, then `writer`.

    transaction, draft              several changes in one write, and their rollback
    tracked_objects, changed_keys   the map entries and list items that a transaction has handed out, or changed
    plain_saves, pending_saves      `save` and `save_later` of one value
    pending_writes                  adds the values of `save_later` to a write
    value_in_memory                 what the outcome of a write does to a value
    changes, writer, write_lock     the content of a write, and how it is sent
    sql_transaction                 the application's own SQL in a transaction
    writer_state, lost_reply_guard  a write whose reply was lost, and the saves that are rejected after it
    held_calls                      keeps new calls consistent with a write

`state/tracking` finds out who holds or has changed a value. Its `__init__` lists the operations that are called here.
"""
