"""`dbgrains doctor` and its checks."""
