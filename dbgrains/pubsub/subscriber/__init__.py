"""The subscriptions of this process. Start with `subscription_client`, which sends their changes to the topics."""
