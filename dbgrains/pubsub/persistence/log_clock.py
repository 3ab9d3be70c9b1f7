"""The clock of persistent topics, which must not depend on the member that hosts a topic.

One member stamps a message, and another may later search for it by time, or delete it as expired. They share the clock
of the database that stores jobs. But members without jobs use only their own clocks. So a message gets the later of
the two times, and the past is measured from the earlier one. By either clock, a message then never seems older than it
is.
"""

from dbgrains.core.cluster.slots import JOB_TRACKER
lazy from dbgrains.pubsub.runtime import TopicRuntime


def stamp_ms(runtime: TopicRuntime) -> int:
    """The timestamp for a message that is stored now."""
    return max(_times_ms(runtime))


def ago_ms(runtime: TopicRuntime, seconds: float) -> int:
    """A timestamp that is not after that of any message of the last `seconds`."""
    return min(_times_ms(runtime)) - int(seconds * 1000)


def _times_ms(runtime: TopicRuntime) -> tuple[int, int]:
    own_ms, jobs = int(runtime.system.clock.wall() * 1000), JOB_TRACKER.get(runtime.cluster)
    return own_ms, own_ms if jobs is None else jobs.database_time_ms()
