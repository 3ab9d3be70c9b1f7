"""A Redis client that runs scripts with deadlines and follows the current primary. It is unaware of leases and members.

opening      creates the client for a URL, and runs the `server_checks`; start here
persistence  keeps a cluster's first data out of a server that would lose it
info         reads INFO
client       the client for one server, which sends pipelines through `command_queue`
script       loads the Lua scripts
sentinel     follows the primary that Sentinels report
cluster      routes by slot in a Redis Cluster
refresher    background discovery for `sentinel` and `cluster`
connection   redis-py connections that do not use asyncio's default executor
url          parses URLs, with `url_options`
errors       translates redis-py exceptions
acl          the permissions that a cluster needs
scan         lists keys across servers
operations   counts operations for metrics
"""
