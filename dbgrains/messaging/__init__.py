"""The caller's side of a call: locates the grain, sends the request and retries it.

Start with `client`, where a call begins. `dispatcher` finds the member, with `location_cache` and `placement`. `call`
is the future that the caller awaits, and `retry` decides whether a failed attempt is sent again.
"""
