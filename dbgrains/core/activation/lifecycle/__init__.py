"""Activation and deactivation of grains, on behalf of `activation.activator`. `pending_activation` has the phases.

`activate` claims an identity and starts its grain; `deactivate` stops the grain and releases the claim. `collector`
deactivates idle grains, and `drain` all grains of a member that leaves.
"""
