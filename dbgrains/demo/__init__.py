"""The application behind `dbgrains demo` and `compose.yaml`: counters that survive the crash of their member.

Start with `story`, the demo's script, or with `counter`, the grain. `members` starts the cluster, `load` increments and
verifies the counters, `news` publishes and verifies topic messages, and `screen` shows the results. `member` and
`driver` can also be run directly.
"""
