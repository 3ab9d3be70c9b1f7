"""The queue entries behind the older steps, waits and signals of `jobs/steps`. Plain jobs have none of them.

parking   the entry of a waiting job, and the entry that wakes it
cleanup   the entry that deletes the step records of an ended job
"""
