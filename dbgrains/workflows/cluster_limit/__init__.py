"""`workflow.limit`: one limit on concurrency and rate for the whole cluster.

The limits of one member are in `runs/member_limits`.

1. The method reaches a `block`, which opens one of its `replay/claims`, and waits for a signal.
2. The run's next write stores a `Ticket` for the claim in its record, and a job that queues it in the limit's `grain`.
3. Once `jobs/queue/usage` allows it, that grain stores a job that calls the run's `grant`, which sends the signal.
4. Any write that removes the ticket from the record also stores a job that releases it. So a release needs none of the
   run's code, and the journal has only the wait and its signal.
5. Without a rate, that write instead passes a granted ticket to a branch that has waited as long. This needs no job.
6. A step's retry queues a ticket for the rate alone. Its attempt waits for the grant, and gets no signal.

Jobs may be late or out of order, so the run's record decides: a grant for a ticket that it lacks is released.
The grain commits the requests and releases that arrive together in one transaction: see `updates`.
"""
