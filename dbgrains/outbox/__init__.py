"""The outbox, and the extension that provides it and reminders: the parts of jobs that use a grain's state.

Start with `grain_outbox`, which is `self.outbox` in a grain.

    outbox, grain_outbox          the public classes that store and cancel jobs
    attempts, rerun               how an attempt is recorded in a job's entry, and when a keyed job runs once more
    extension                     the public `Reminders`, which provides both reminders and jobs
    runtime                       its internal side

The queue that runs them is in `jobs`. The receiver's record of a job's commit is in `state/receipts/job_journal`.
"""
