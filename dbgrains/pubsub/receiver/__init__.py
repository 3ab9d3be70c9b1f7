"""Delivery in the process of the subscribers. Start with `delivery`, then `inbox`."""
