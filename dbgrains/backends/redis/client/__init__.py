"""Redis connections: commands with a deadline, and the address of the server that is the primary now.

Start reading with `opening`, which checks a server and makes the client for it, and with `client`, which runs scripts
on one server. `sentinel` and `cluster` follow servers that move. `url` reads where the server is, `errors` translates
the exceptions of redis-py, and `acl` has the permissions that a cluster needs. `connection` and `refresher` look up
names and servers beside the commands, so that no command waits for that.

`storage` and `providers.redis` use this package. It knows nothing of leases, records or members.
"""
