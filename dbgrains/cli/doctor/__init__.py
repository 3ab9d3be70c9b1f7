"""`dbgrains doctor` and its checks. Start with `command`."""
