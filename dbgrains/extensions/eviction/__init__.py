"""Deactivates idle grains when their growing number is about to make the member fail.

    usage          the measurement: how much of a limit is used, and its thresholds
    gauge          takes the measurement
    rules          how many grains to evict, without I/O
    watched_kind   of which kinds
    candidates     which grains of a kind
    notices        the warnings for operators
    evictor        drives them; a node plug-in that `dbgrains.cluster.defaults` installs

Start with `rules`. docs/design/load.md has the reasons.
"""
