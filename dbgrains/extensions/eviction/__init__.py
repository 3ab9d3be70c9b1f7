"""Deactivates idle grains when their growing number is about to make the member fail.

Start with `evictor`, a node plug-in that `dbgrains.api.defaults` installs. `rules` decides when and how many, without
I/O, and `candidates` chooses the grains. docs/design/load.md has the reasons.
"""
