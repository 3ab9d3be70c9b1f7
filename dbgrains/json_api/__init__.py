"""Calls of grains with JSON arguments and results, for callers that do not have the grain classes.

Start with `method`, which converts the JSON of one method; `large_values` moves large conversions to a thread. `calls`
serves such calls for other processes through the `host_service`. `public_text` decides which error messages an external
caller may see.
"""
