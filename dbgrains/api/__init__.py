"""The public base classes of grains, which add reminders, the outbox, topics and search to those of the core.

Start with `grain`. `generated` has the base classes of generated code, and `topics` the methods that a grain's
`context.cluster` shares with `Cluster`.
"""
