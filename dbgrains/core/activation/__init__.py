"""The host's side of a call: activates a grain, runs its turns and deactivates it.

Start with `activator`, which receives requests for grains that are not active.

    grain_names                 the names by which other processes reach a grain
    hosted_kind, lifecycle/     the activations of a kind, their phases, and how they start and stop
    delivery                    posts a request to its activation
    idempotency/                runs a request at most once per idempotency key
    activation, typed_cell      one active grain; `protocols` has what it needs from the activator and the sending side
    methods/                    constructs the grain object, and calls its methods and hooks
    short_outage, store_outage  which calls wait through a database outage, and the record of that outage
    turns/                      the record of each running call; other packages find it with `turns/queries`
"""
