"""Finds out who holds or has changed a state value, so that no mutation is silently lost, stored or shared.

The calls of a grain share the objects of its values, and Python does not report a mutation. So a value is compared with
a *snapshot*, its encoded form, whenever it passes from one user to the next. This package sends no write.

Start with `value_uses`, whose records are in `value_watch`, and then read `call_end`. These are the operations:

    value_uses          `read` and `assign`, outside a transaction
    saves               a `save` or a `save_later` takes the unsaved changes
    transactions        `begin_draft` and `end_draft` hand a value to a transaction and back
    call_end            `check_saved` fails a call that has not saved its change, and `release` stops tracking it
    stale_reads         `check_may_replace`: a call must not replace a change that it has not read
    outdated_objects    `check_may_mutate`: it must not save if a rollback or a commit has replaced its object
    held_parts          `restart_if_grain_holds_part`, before a rollback drops an object
    separation          `unshare` copies the objects that two values share
    turn_uses           `copies_of` the running call, whose map entries and list items `copies` watches
    map_reads           the rule of `stale_reads` for the entries of a map

They rest on these:

    tracked_value       the object of one value
    save_history        the order of its saves
    change_authors      attributes a change to the code that has made it
    object_graph        finds held parts by their reference counts
    part_copies         replaces some parts of a value by copies

docs/design/transactions.md gives the reasons for the rules.
"""
