"""The protocols that plug-ins implement: providers, lookups, extensions and state stores."""
