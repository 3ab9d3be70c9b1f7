"""APIs that applications of earlier releases use, and new ones should not. They get fixes, but no features.

    atomic               replaced by `transaction`
    redis_grain_state    replaced by `State`

`dbgrains` still exports them, but `dir(dbgrains)` omits them. Other packages import only these two modules:

    members              methods and attributes that were renamed or became internal
    search_restart       a second loop over a finished search
"""
