"""Actors of one process: mailboxes, turns, supervision, timers and events. Nothing here uses the network.

Start reading at `system` (`ActorSystem`: what runs) and `context` (`Context`: what an actor may do). Then there are:

    cell, turns, lifecycle, actor_cell      one actor, in four parts; `turn` has what all turns share
    workers, can_wait, current_task         where turns run that have to wait; `isolation` keeps them apart
    sending, future                         a message on its way, and the answer that its sender awaits
    process, pid, registry                  what takes messages, its address, and how it is found
    mailbox, waiting_line                   where messages wait, and calls for which a mailbox has no room
    batching_mailbox, mailbox_statistics    mailboxes around another one, by `mailbox_wrapper`
    gate                                    the lease of an actor: it may act while the gate is open
    failure, supervisor, messages           what is a failure, what follows it; the messages that control actors
    props, middleware, behavior             how an actor is created, and what stands around it
    router, router_cell, routing            one PID for many actors
    timers, clock, slices, task_set         time, and work in the background
    event_stream, callback, dead_letter     events, and messages that no actor can take
    propagation                             traces that go on with messages
    log_summary, failure_text               few log lines for many events, and errors as fields
"""
