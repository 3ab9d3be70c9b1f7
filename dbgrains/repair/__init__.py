"""Reads and replaces a grain's stored state as JSON, for `dbgrains state get` and `state put`.

    json_state/    converts stored state to plain JSON and back
    put, repair    replace a grain's states by such JSON, on the member that owns it

They reach declared state only through `state/access`. `cli/state` drives them, through `migration/service`.
"""
