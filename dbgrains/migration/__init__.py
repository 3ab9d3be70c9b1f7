"""Keeps edits of an application's code from silently changing its stored data. Calls and commits use none of this.

    schemas/      describes the stored types, records them in the database, and finds the *edits* between versions
    checks/       tries the current code on stored data, and counts the *findings*
    start_check   records a member's schemas when it starts, and warns of edits
    rewrite       stores a grain's values in their current form, on the member that owns it
    json_state/   converts stored state to plain JSON and back
    put, repair   replace a grain's states by such JSON, on the member that owns it
    service       the requests of `dbgrains migrate`, `state put` and `doctor` to a member

`cli/migrate` and `cli/state` drive them. docs/design/migration.md explains the rules.
"""
