"""Warns of changes that a method loses or may repeat.

None of them can be rejected or corrected, because a correct application may do the same: it changes an object in an
attribute, and a later call saves that. Start with `call_check`. `call_record` collects what a checked call does, and
`mistakes` has the warnings. `core/activation/methods/call_checks` chooses the calls. `loaded_form` finds state that
would load as something else.

Outside development and tests, a member checks the first 20 calls of each method, and each value at deactivation. Large
values are sampled, so a check can miss a mistake. Each warning names its method, and the logger that silences it.
"""
