"""The schemas of stored data. Read `schema`, `edits`, `risks`, `losses`, and then `history`, `review` and `record`."""
