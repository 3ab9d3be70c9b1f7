"""Export and import of stored grains and topics, for `dbgrains export` and `dbgrains import`.

Start with `export`, which has both directions. `databases` adapts Redis and PostgreSQL, and `file_format` reads and
writes the file. `topics` is the counterpart of `export` for topics.
"""
