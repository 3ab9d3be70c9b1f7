"""`@transaction(across=True)`: one commit for a grain and the grains that its method calls.

Those grains are the *participants*, and the method's own grain is their *coordinator*. It *holds* those among the
arguments before the method starts, and any other from its first call. Each opens an ordinary transaction, and runs the
coordinator's calls nested in it. At the commit it hands its write over instead of sending it, and the coordinator sends
all writes as one request. A grain that joins by a `@readonly` call is *shared* with other transactions instead.

That request checks every token and version, so it is the only commit point. A participant that does not learn the
outcome has an ordinary write in doubt. Its barrier changes its version, and so rules out the whole request.

    coordinator     the transaction of the method: its start and its commit. Start here
    calls           its calls, with which grains join
    holds           acquires and releases the participants
    waits           its waits, and the probes for them
    deadlocks       follows a probe through a grain
    holders         the turn of a held grain
    own_hold        that turn, for the coordinator's grain
    participant     one hold in that turn
    held_blocks     the transaction of a hold
    joint           what the transactions of coordinator and participant share
    messages, wire  the protocol between them
    references      finds the participants in the arguments
    requirements    the checks of a class and of the state store

docs/design/transactions.md explains why that is sound.
"""
