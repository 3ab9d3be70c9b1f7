"""Ownership handover for the lookups without a database (`partition` and `consistent_hash`).

When the membership view changes, some identities get a new owner. A previous owner may still run them, so the new owner
must not grant them until every member has sent it a *report* of the activations in its partition.

    rules       when an owner may grant, and the chunked transfer protocol; no I/O. Start here
    exchange    `Handover`, which runs one round of reports per view
    unordered   the best-effort variant for providers that do not order their views
    sender      sends this member's reports
    codec       protobuf encoding
    lookup      the base class of both lookups
"""
