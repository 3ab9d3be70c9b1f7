"""Stored state as plain JSON, for `dbgrains state` and `dbgrains export`.

The JSON is made from a value's *plain form*, the dicts, lists and scalars of its stored bytes. So a value that no
longer loads has JSON too, and no serializer of the application can hide or round a part of it.

    positions     what the type tree says about each position in a value
    to_json       converts a plain form to JSON, and masks its secrets
    from_json     converts JSON back, and fills masks from the stored value
    messages      the JSON of Protobuf messages
    states        does both for the values, entries and items of a declared state; start here
"""
