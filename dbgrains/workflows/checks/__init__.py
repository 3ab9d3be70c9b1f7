"""`dbgrains workflows --check`: predicts what new code does to stored runs, reminders and jobs. Start with `check`."""
