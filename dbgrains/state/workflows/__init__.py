"""The steps, waits and signals that a grain records for its jobs. Start with `replay`."""
