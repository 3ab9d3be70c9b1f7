"""Collects the changes of one grain, and sends them as one fenced write. Start with `transaction`, then `writer`.

transaction, draft              several changes in one write, and their rollback
value_in_memory, value_save     one value on an active grain, and the order of its saves
changes, writer, write_lock     the content of a write, and how it is sent
sql_transaction                 the application's own SQL in a transaction
writer_state, lost_reply_guard  a write whose reply was lost, and the saves that are rejected after it
sharing, tracked_objects        detect changes that a write would miss
object_graph, part_copies       find and copy an object that two values share, for `draft.unshare`
pending_saves, held_calls       keep `save_later` and new calls consistent with a write
"""
