"""A cell holds one actor's mailbox and status. Start with `cell.py`.

    cell, turns, lifecycle, actor_cell              the class in four layers: hot paths, and what subclasses override
    children, watching, receive_timeout             objects that a cell creates on first use
    shared_requests, urgent                         the uncommon cases of a turn
    lifecycle_turns                                 the turns of a start, restart and stop
    status, queries                                 the status bits, and what other packages may ask instead

Only `actor/` and the core, which subclasses the cell, use its status and the fields of its current turn.
"""
