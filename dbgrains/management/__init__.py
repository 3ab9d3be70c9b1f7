"""Operator tools. `member` serves queries on each member; `client` sends them, for the CLI and the dashboard."""
