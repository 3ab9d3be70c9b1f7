"""The steps of a workflow. `step` retries one, and its attempts do the I/O in `function_step` or `call_step`."""
