"""`dbgrains migrate`. Start with `command`, then `migration`. `dbgrains/migration` has the words and rules."""
