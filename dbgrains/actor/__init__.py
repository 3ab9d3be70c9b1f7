"""The actors of one process: mailboxes, turns, supervision, timers and events. Nothing here uses the network.

A message takes this path. Start at `TurnCell.post_user`:

    sending.py              resolves the PID, and posts the message to the actor's cell
    scheduler/inline.py     runs the turn immediately if the actor is idle
    cells/turns.py          otherwise queues the message and schedules the turn, in `TurnCell._schedule`
    scheduler/workers.py    a worker task takes the cell and calls `TurnCell.drain`, which runs the turn
    future.py               delivers the response to the caller, or times out

The other files, by subject:

    public API      system, context, props, pid, messages, behavior, middleware, timers, event_stream, router/
    one actor       cells/, supervision
    addressing      process, process_registry, reply, dead_letter
    queues          mailbox/, callback
    time, workers   system_base, timer_wheel, scheduler/
    leases          fence
    tracing         propagation
"""
