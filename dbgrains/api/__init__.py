"""The public classes that join the core with its capabilities: topics, reminders, state and search.

The core imports no capability, so methods such as `cluster.subscribe` are added here. Start with `cluster`.
"""
