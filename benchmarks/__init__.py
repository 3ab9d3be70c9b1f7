"""The benchmarks: `python -m benchmarks [NAME...] [--json FILE]`.

Each benchmark is a module with a function `rows`. Its docstring has the form `Title: summary.`, followed by the method,
and `page` publishes both. Most results have a baseline: the same work done by simpler means, such as plain redis-py, in
alternating rounds. The speed of a shared machine varies from minute to minute, but that ratio is stable. The code and
the JSON output call the baseline `floor`.

To add a benchmark, read `runner` (measuring), `figure` (spread), `report` (output) and `local_request`, and list it in
`questions`.
"""
