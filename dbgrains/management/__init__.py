"""Operator tools. `member` answers questions on each member; `client` asks them, for the CLI and the dashboard."""
