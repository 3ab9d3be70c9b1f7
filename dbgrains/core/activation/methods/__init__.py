"""Constructs the grain object (`producer`), and calls its methods and hooks. Start with `invoker`."""
