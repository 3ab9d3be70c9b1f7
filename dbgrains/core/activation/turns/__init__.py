"""What is known about a running turn: its caller, its side effects, its transaction and its job. Start with `turn`."""
