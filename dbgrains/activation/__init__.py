"""The host's side of a call: activates a grain, runs its turns and deactivates it.

Start with `activator`, which receives requests for grains that are not active.

    hosted_kind, lifecycle/     the activations of a kind, their phases, and how they start and stop
    delivery, deduplication     posting a request to its activation, at most once per idempotency key
    activation                  one active grain; `protocols` has what it needs from the activator and the sending side
    producer, invoker           construct the grain object, and call its methods
    turn, interleaving          the calls that are running, and which of them may overlap
"""
