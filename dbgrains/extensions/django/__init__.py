"""Keeps the turns that use Django's ORM apart. The docstring of `Cluster` has the rules.

Read `hooks`, `routing`, `turns`, `sessions`, `connections` and `pool` in that order, which is the path of a query.

A turn keeps its connection from its first query to its end, because any statement can leave session state through a
trigger, view or function. A member starts as many turns' `sync_to_async` functions as its pool has connections. Nested
calls go first, then calls, then jobs and steps. Turns that wait with a connection exceed the pool gradually, by about
its size every 50 ms, so that others still get one. `sessions` has the exceptions that prevent deadlocks. At the
database's connection limit, code without a deadline waits for 30 seconds.

PostgreSQL's reset leaves a custom setting such as `app.tenant` as `''`, where a new session has NULL. So a connection
is reused only where Django's own settings would. Even then it is closed if it has had an error, is in a transaction,
listens on a channel or has a statement of `PREPARE`, or if the application has kept the driver's connection or a
cursor. Other databases have no reset, so theirs are all closed.
"""
