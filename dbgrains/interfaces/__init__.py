"""The protocols that plug-ins implement.

`plugins` has cluster providers and identity lookups, and the services that the cluster offers them. `state_store` and
`state_index` have the stores for grain state. `capabilities` records which optional methods a plug-in has.
The `Extension` protocol is in `dbgrains.api.cluster`.
"""
