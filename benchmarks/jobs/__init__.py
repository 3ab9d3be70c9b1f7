"""Benchmarks of reminders, jobs and the outbox."""
