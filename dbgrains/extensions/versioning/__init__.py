"""Rolling upgrades of the application: keeps calls working while members run different versions of a grain class.

plugin           connects this package to each incarnation. Start here
contract_check   compares the contracts of kinds between members, and reports differences
field_check      rejects a call with a field that only newer members declare
rerouting        the caller's side: sends a call that an older member rejected to a newer member
version_moves    the host's side: migrates that call's grain to the newer member
"""
