"""PostgreSQL: state, indexes, reminders, topics and the member list.

Start with `state`, whose writes are fenced in `write_statement`. `pool` connects, with `url`, `tls` and `errors`.
`schema` creates and protects the `tables`. `stores` assembles what `Cluster(postgres=...)` uses.
"""
