"""PostgreSQL: state, indexes, reminders, topics and the member list.

Start with `state`, where `PostgresTransaction.write` fences state writes. `pool` connects and `url` parses URLs.
`schema` creates and protects the `tables`. `stores` assembles what `Cluster(postgres=...)` uses.
"""
