"""The steps of a workflow. `step` retries one, and its attempts do the I/O in `function_step` or `call_step`.

`step_function` finds out what the function of a step returns, and where it must run.
"""
