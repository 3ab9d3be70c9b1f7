"""Collects the changes of one grain, and sends them as one fenced write. Start with `transaction`, then `writer`.

transaction, draft              several changes in one write, and their rollback
plain_saves, pending_saves      `save` and `save_later` of one value
value_encoding                  its bytes and index keys
value_in_memory, value_save     its object on an active grain, and the order of its saves
value_watch, value_uses         who has read that object
stale_reads, map_reads          the calls that fail for replacing a change that they have not read
held_parts, object_graph        who still holds a part of it
change_authors, call_end        who has changed it, and the calls that fail for not saving it
outdated_objects                the objects that were read before a rollback or a commit replaced them
separation, part_copies         replace the objects that a value shares
changes, writer, write_lock     the content of a write, and how it is sent
sql_transaction                 the application's own SQL in a transaction
writer_state, lost_reply_guard  a write whose reply was lost, and the saves that are rejected after it
tracked_objects                 the map entries and list items that a transaction has handed out
copies                          those that other code has got, and must not mutate
held_calls                      keeps new calls consistent with a write
"""
