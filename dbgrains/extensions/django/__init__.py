"""Keeps the turns that use Django's ORM apart. docs/guides/django.md has the rules.

Read `hooks`, `routing`, `turns`, `sessions`, `connections` and `pool` in that order, which is the path of a query.
`sql` and `drivers` find out whether a turn still needs its connection.
"""
