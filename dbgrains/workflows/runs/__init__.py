"""A run is a built-in grain. Start with `driver`, which advances it.

hosting, host           add workflows to a member; what the runs of one workflow share
run_grain               the requests that a run serves
driver, transitions     pass each input to the replay, and compute the next record
running, member_limits  the attempts in flight, and how many a member allows
store, state_index      the fenced writes, and the index by state
restart, rewind         replace or rewrite a journal
retention, expiry       delete an ended run
"""
