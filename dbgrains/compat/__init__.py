"""APIs that applications of earlier releases use, and new ones should not. They get fixes, but no features.

    redis_grain_state    replaced by `State`

`dbgrains` still exports them, but `dir(dbgrains)` omits them. No other package imports them.
"""
