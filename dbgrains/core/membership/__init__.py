"""Cluster membership: gossip, failure detection and the block list.

**A member is declared dead in `protocol.Membership._declare_dead_members`**, by the rule in
`failure_detector.liveness`. A dead member is *blocked*: its id is rejected permanently, and its process
must rejoin with a new id. Blocking does not move grains. They are reactivated elsewhere once the member's lease has
expired (`dbgrains/lookups`).

    protocol           the state machine, without I/O. Start here
    steps              its messages and outputs
    failure_detector   alive, suspect or dead
    gossip_state       the replicated key-value state and its merge
    blocks             the replicated block list
    heartbeat          the data that each member publishes about itself
    gossiper, codec    run the state machine over the network
    join_check         detects a process that is incompatible with its cluster
    flapping           keeps grains off members in a crash loop
    releases           which members have been upgraded

`gossip`, `block_list` and `member_list` are the public API.
"""
