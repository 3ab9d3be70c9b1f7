"""Decides where and when turns run: inline, or on reusable worker tasks, within a time budget."""
