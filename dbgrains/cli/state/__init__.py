"""`dbgrains state get` and `dbgrains state put`. `migration/json_state` has the JSON of a value."""
