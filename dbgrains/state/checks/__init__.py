"""Warns of changes that a method loses or may repeat.

None of them can be rejected or corrected, because a correct application may do the same: it keeps a draft in memory, or
blanks a password in a copy. Start with `call_check`. `call_record` collects what a checked call does, and `mistakes`
has the warnings. `core/activation/methods/call_checks` chooses the calls. `loaded_form` finds state that would load as
something else.
"""
