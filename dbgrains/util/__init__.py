"""Helpers that do not depend on actors.

time and pacing    clock, time_slice, backoff, rate_limit, circuit_breaker, reading_timeout
asyncio            tasks, thread_call, daemon_threads, own_loop, awaitables, can_wait
errors and logs    failure, failure_text, log_summary, visible_text
processes          web_worker, process_memory
"""
