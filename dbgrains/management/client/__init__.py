"""The client's side of the operator tools: queries the members and merges their replies.

    inspector       sends a request to one member or to all; start here
    survey          the whole cluster: members, kinds, call rates, waiting turns, events
    events          merges those events, and finds the members that failed
    bottlenecks     the grains that others wait for, derived from those turns
    explanation     the reason why one grain does not respond, and the grains that it waits for
    grain_state     the declared state of one grain
    reminders       failed and upcoming reminders
    topics          subscribers, retained messages and dead letters
    any_member      sends a request to any member that hosts a kind
    shared_response   caches a result for concurrent viewers

The dashboard and the commands `top`, `why` and `events` display the results. `dbgrains.management.member` builds the
replies. Any process in the cluster can send these requests, including a client.
"""
