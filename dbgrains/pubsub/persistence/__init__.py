"""What persistent topics need outside their engine: retention, reactivation after a crash or a shutdown, and replay."""
