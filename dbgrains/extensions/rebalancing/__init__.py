"""Migrates grains to members with less load, and keeps always-running grains active.

Start with `balancer`; `rules` has its decisions, without I/O. `always_running` activates the grains that a kind lists
in `always`. Both are node plug-ins that `dbgrains.cluster.defaults` installs.
"""
