"""The protocols that plug-ins implement.

`plugins` has cluster providers and identity lookups, and the services that the cluster offers them. `state_store` and
`state_index` have the stores for grain state. `capabilities` finds the optional methods of a plug-in, and completes a
custom state store to `full_state_store`. The `Extension` protocol is in `dbgrains.cluster.cluster`.
"""
