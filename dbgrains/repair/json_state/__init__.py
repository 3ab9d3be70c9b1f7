"""Stored state as plain JSON, for `dbgrains state` and `dbgrains export`.

The JSON is made from a value's *plain form*, the dicts, lists and scalars of its stored bytes. So a value that no
longer loads has JSON too, and no serializer of the application can hide or round a part of it. In *masked* JSON, the
*mask* `"**********"` replaces each secret. An *unknown field* is one that is stored, and that the class lacks.

    states         StateJson, for one declared state; start here
    contents       what a state has in one grain, and what it would have after a put
    values         converts one value, entry or item in both directions
    positions      what the type says about each position in a value
    to_json        converts a plain form to JSON
    from_json      converts JSON back, and fills masks from the stored value
    item_matching  finds the stored item that an edited item of a list stands for
    field_changes  names the fields in which two JSON values differ
    messages       the JSON of Protobuf messages
    mistakes       the errors of a file
"""
