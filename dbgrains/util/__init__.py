"""Helpers that do not depend on actors.

time and pacing    clock, time_slice, backoff, rate_limit, circuit_breaker, reading_timeout
asyncio            tasks, thread_call, daemon_threads, own_loop, event_loop, periodic, awaitables, can_wait
errors and logs    failure, failure_text, bugs, log_summary, visible_text
databases          driver_errors, full_database, refused_login
processes          signals, pid1, web_worker, request_scope, process_memory
Python             introspection, stacks, tracebacks, lazy_exports
"""
