"""Keeps edits of an application's code from silently changing its stored data. A commit uses only `newer_fields`.

A *subject* is something whose values are stored: a state, the parameters of a method or workflow, or a message class.
A *path* names a position in those values, such as `order.data.lines[].sku`.
A *schema* is what one deployment stores for one kind: its subjects, with the type of each path.
The *record* is in the database. For each kind it has a *history*: the schemas whose data may still exist.
An *edit* is a difference between two schemas, such as a removed field.
A *risk* is a way in which the current code may damage the values at one path. Most come from edits.
A *finding* is a risk that stored values confirm. So is a *question*, but only a person can tell if that is harmful.

    schemas/         describes a program, records it, and finds the edits and their risks; needs no data
    checks/          tries the current code on stored values, and counts the findings and questions
    start_check      checks a member's schemas when it starts: it refuses losses, and warns of other risks
    value_search     looks for a stored value that such a loss affects, where only the data can decide
    running_schemas  records which schemas the members run, to tell a restart from the return of stopped code
    newer_fields     fails a save that would erase a field of newer code
    retirement       removes from the record what a migration has made obsolete
    rewrite          stores a grain's values in their current form, on the member that owns it
    service          the requests of `dbgrains migrate`, `state put` and `doctor` to a member

They reach declared state only through `state/access`. `cli/migrate` drives them, and docs/design/migration.md explains
the rules.
"""
