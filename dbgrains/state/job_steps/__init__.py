"""What a grain stores for the older steps, waits and signals of `jobs/steps`. Plain jobs store none of it.

step_state     the running steps, open waits and signals of one activation
records        the format of steps and waits in `state/receipts/job_journal`
signal_inbox   the signals that no wait has consumed yet
"""
