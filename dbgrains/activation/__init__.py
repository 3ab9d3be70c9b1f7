"""The host's side of a call: activates a grain, runs its turns and deactivates it.

Start with `activator`, which receives requests for grains that are not active.

    grain_names                 the names by which other processes reach a grain
    hosted_kind, lifecycle/     the activations of a kind, and how they start and stop (`pending_activation`)
    delivery, deduplication     posting a request to its activation, at most once per idempotency key (`keyed_run`)
    activation, typed_cell      one active grain; `protocols` has what it needs from the activator and the sending side
    producer, method_handler    construct the grain object, and inspect its class
    invoker, waiting_invoker    call its methods and hooks
    turn, running_turns         the records of the running turns; `interleaving` decides which calls may overlap
"""
