"""The queue of reminders and jobs: calls that are stored, and executed even if every process restarts before then.

`store` defines the storage protocol, and `dbgrains/backends/redis/reminders` implements it for Redis. The store divides
its entries into queues. One `grain` per queue calls the entries that are due, and `rules` decides what follows a call,
without I/O. `waker` keeps these grains active and spreads them over the members. `runtime` is the internal side of
the public `Reminders` (`outbox/extension`), and `service` responds to other processes. `sending` makes each call, and
`calls` identifies it.

What starts next is decided without I/O, by one `scheduler` per member, with its `tickets`, `gates` and `rotation`.
`routing` gives an entry its ticket, `backlog` bounds their number, `pacer` sets the pace, and `starts` connects a queue
to them.

`group_limit` enforces the `concurrency` and `per_second` of a group by the rules in `usage`, and `group_permits`
connects it to the scheduler.

`handover` lets a queue move while its slow calls end, and `recovery` finds the jobs that may have caused a crash.

`job_entries` reads and changes the entry of a job, and `job_slots` limits the running jobs. `stepped_jobs` holds
the jobs that an earlier release has left half-way through their steps.
"""
