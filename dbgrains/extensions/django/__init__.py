"""Keeps the turns that use Django's ORM apart. The docstring of `Cluster` has the rules.

Read `hooks`, `routing`, `turns`, `sessions`, `connections` and `pool` in that order, which is the path of a query.
`sql` and `drivers` find out whether a turn still needs its connection.

A member runs as many `sync_to_async` functions as its pool has connections. Nested calls go first, then calls, then
jobs and steps; within each, turns that have queried before. Connections with session state exceed the pool gradually,
by about its size every 50 ms, so that nested calls still get one. `sessions` has the exceptions that prevent deadlocks.
At the database's connection limit, code without a deadline waits for 30 seconds.

What leaves session state:

- Reads and writes do not, if they use only common built-in functions such as `random()`, or non-volatile ones of
  `pg_catalog`. Any other statement or function does, including `nextval()` and the application's own functions.
- An `INSERT` does briefly, for `lastval()`: for up to 8 more functions, each within 20 ms of the last.
- What a backend or `connection_created` receiver runs for each connection or cursor does not, because it is repeated
  after a reset.
- A reference to the driver's connection does. If it outlasts its turn, the connection is closed. On PostgreSQL, a
  closed cursor does not count, so a turn that catches an error still releases its connection.

PostgreSQL's reset clears everything but the driver's prepared statements. It leaves a custom setting such as
`app.tenant` as `''`, where a new session has NULL. So with `CONN_MAX_AGE=0`, a connection is closed if its turn may
have defined one: with `SET`, `set_config`, `DO`, `CALL` or a function that is not built in. Other databases have no
reset, so a connection with session state is closed, like any that had an error.
"""
