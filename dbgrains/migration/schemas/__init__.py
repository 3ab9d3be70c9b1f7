"""The schemas of stored data. Start with `schema`, then `record` and `edits`."""
