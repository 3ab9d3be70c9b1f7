"""Small helpers that know nothing about actors: clocks, background tasks, backoff, rate limits and log summaries."""
