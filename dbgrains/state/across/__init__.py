"""`@transaction(across=True)`: one commit for a grain and the grains among its method's arguments.

Those grains are the *participants*, and the method's own grain is their *coordinator*. It *holds* them all before the
method starts. Each opens an ordinary transaction, and runs the coordinator's calls nested in it. At the commit it hands
its write over instead of sending it, and the coordinator sends all writes as one request.

That request checks every token and version, so it is the only commit point. A participant that does not learn the
outcome has an ordinary write in doubt. Its barrier changes its version, and so rules out the whole request.

    coordinator     the transaction of the method: forwards its calls, and commits. Start here
    holds           acquires and releases the participants
    participant     the turn of a held grain
    joint           what the transactions of coordinator and participant share
    messages        the protocol between them
    references      finds the participants in the arguments
    requirements    the checks of a class and of the state store

docs/design/transactions.md explains why that is sound.
"""
