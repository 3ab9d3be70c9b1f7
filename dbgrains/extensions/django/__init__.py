"""Keeps the turns that use Django's ORM apart. Start with `hooks`, which loads the rest where Django is configured."""
