"""Moves grains to members with less load, and keeps always-running grains active."""
