"""Conformance suites that every implementation of a plug-in interface must pass, including custom ones.

    cluster_provider, ordered_provider    cluster providers; the second suite covers numbered views
    identity_lookup                       identity lookups
    identity_storage                      the database behind `DbIdentityLookup`; its tests are in `storage_*`
    state_store, state_index              grain state and its indexes
    reminder_store                        reminders
    subscriber_store, message_log         topic subscriptions and retained messages

To use a suite, subclass it in your tests and provide the fixture that its module documents.
"""
