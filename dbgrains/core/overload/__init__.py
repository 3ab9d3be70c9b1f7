"""Load shedding, and the order of calls on an overloaded member or grain. `activation` asks these modules.

shedding           starts a call only if it can finish in time
nested_timeouts    limits a method that overloads other grains, with a `turn_limit`
held_grains        delays calls while the saves of `save_later` are behind
overtaking         lets calls pass a grain's backlog of jobs
"""
