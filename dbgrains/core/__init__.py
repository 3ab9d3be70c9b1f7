"""The cluster itself: its members, and the calls between grains. It imports no capability, such as state or topics.

Each package imports only those below it:

    cluster       a member's life cycle: join, rejoin, leave
    messaging     the caller's side of a call: locate, send, retry
    activation    the host's side: activate a grain, run its methods, deactivate it
    overload      which calls an overloaded member or grain runs; it shares the layer of `activation`
    grains        what users declare and call: classes, methods, kinds, references
    membership    gossip and failure detection
"""
