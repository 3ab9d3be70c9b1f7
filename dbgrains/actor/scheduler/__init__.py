"""Decides where and when turns run. A cell enters the scheduler in `TurnCell._schedule` (`actor/cells/turns.py`).

workers.py         the ready queue, and the reusable tasks that run turns. Start here
inline.py          the fast path: a message to an idle actor runs in the code that posts it
series.py          the same for a batch of topic messages
holding.py         keeps a cell out of the ready queue, for backpressure
turn_context.py    gives each turn its own context variables
budget.py          shares one time slice per event-loop iteration among bulk work
caller_sweep.py    notices that the caller of a queued or running request has gone
"""
