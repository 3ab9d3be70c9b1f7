"""Tasks, threads and the event loop, below the actors.

tasks, periodic, awaitables      background tasks and their owners
time_slice, reading_timeout      sharing a busy event loop
event_loop, own_loop             creating a loop, and staying on it
thread_call, daemon_threads      work in other threads
"""
