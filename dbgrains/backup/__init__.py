"""Export and import of stored grains and topics, for `dbgrains export` and `dbgrains import`.

Start with `export`, and its counterpart `restore`. `databases` adapts Redis and PostgreSQL, and `file_format` reads and
writes the file. `topics` has both directions for topics.
"""
