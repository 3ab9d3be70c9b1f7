"""Runs a workflow's method as a pure function of its journal. Nothing here does I/O. Start with `execution`.

execution, loop, timers     deliver one input, and run the method on a private event loop until every task waits
attempt, signals, claims    what the method waits for
matching, waits             detect changed code
code_digest, code_names     tell an edit from a replay of the same code
verdict, findings           whether an exception fails the run or blocks it; likely mistakes
task, shields, cleanup      make cancellations safe, with `branches`
cpython, probe              the private APIs that this needs, and the check that they work
"""
