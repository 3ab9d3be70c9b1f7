"""The host's side of a call: activates a grain, runs its turns and deactivates it.

Start with `catalog`, which receives requests. `activate` and `deactivate` are the life cycle, `activation` is one
active grain, `invoker` calls its methods, and `turn` tracks the calls that are running.
"""
