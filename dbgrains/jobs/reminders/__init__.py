"""Reminders: named calls of a grain's own methods, at a time or on a schedule. They are entries of `jobs/queue`.

Start with `grain_reminders`, which is `self.reminders` in a grain. `schedule` computes due times. `times` checks
the times that an application passes, and `methods` the method.
"""
