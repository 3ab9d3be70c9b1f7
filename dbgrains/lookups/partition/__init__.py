"""The partition lookup: an in-memory directory of activations, partitioned among the members.

Start with `lookup`. `directory` holds an owner's entries and issues grants. `claims` requests grants from other owners.
"""
