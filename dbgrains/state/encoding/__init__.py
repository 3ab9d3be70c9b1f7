"""State values and keys as bytes: versions, unknown fields and rename detection."""
