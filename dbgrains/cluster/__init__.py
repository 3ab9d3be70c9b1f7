"""The public `Cluster`, which joins the core with its capabilities: topics, reminders, state, search and workflows.

The core imports no capability, so methods such as `cluster.subscribe` are added here. Start with `cluster`.

`defaults` chooses the components of a cluster, and `database_guard` checks that its members share their databases.
`database_urls` checks the two URLs, and `declared_data` that Redis would keep the data.
`preload` keeps imports out of a running member.
`dedicated_member` runs a cluster as a dedicated process, and `sync_cluster` runs one for synchronous code.
"""
