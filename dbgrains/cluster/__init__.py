"""A member's life cycle: `cluster` is the object that users create, and `node` is one incarnation of it."""
