"""The benchmarks: `python -m benchmarks [NAME...] [--json FILE]`.

Each benchmark is a module with a function `rows`. Its docstring has the form `Title: summary.`, followed by the method,
and `harness.page` publishes both. Most results have a baseline: the same work done by simpler means, such as plain
redis-py, in alternating rounds. The speed of a shared machine varies from minute to minute, but that ratio is stable.
The code and the JSON output call the baseline `floor`.

`harness` measures (`runner`, `figure`) and prints (`report`). `fixtures` has the shared grains, members and databases.
Every other package is a subject. To add a benchmark, follow `calls.local_request`, and list it in `harness.catalog`.
"""
