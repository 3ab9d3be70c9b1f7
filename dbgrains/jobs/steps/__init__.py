"""The older `outbox.step`, `wait`, `sleep` and `signal`, which `dbgrains.workflows` replaces.

Skip this package when you read about plain jobs or workflows. Otherwise start with `methods`.

    methods           the public methods, which `GrainOutbox` inherits
    replay            one attempt's way through the journal, with its waits and sleeps
    step              how a step is run or replayed
    caught_failures   which exceptions of steps are replayed
    progress          how a finished step resets the job's failed attempts

`state/job_steps` has what they store with a grain's state, and `reminders/job_steps` has their queue entries.
"""
