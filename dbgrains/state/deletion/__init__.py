"""Deletes a grain's data: on request (`forgetting`), or after `forget_after` (`expiry`)."""
