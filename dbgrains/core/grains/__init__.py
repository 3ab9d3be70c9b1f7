"""Grain classes as users declare and call them. Nothing here runs a grain; `dbgrains.core.activation` does that.

Start with `context.GrainBase`, the base of every grain class. The public `Grain` is in `dbgrains.api.grain`.

    contract, method, codec     a kind's methods, their messages and their encoding
    contract_reader             reads them from a class, with `type_variables`
    grain, reentrancy, hooks    method decorators, the rules for interleaving, and the lifecycle hooks
    kind, factory               what a member registers, and how grain objects are constructed
    reference, streams, search  the caller's side: `cluster.grain(...)`, streamed results and `cluster.find(...)`
    call_size                   measures local calls, which no connection limits
    host                        what these modules need of their cluster
    protobuf, implementation    methods defined in a .proto file, and checks of the classes that implement them
"""
