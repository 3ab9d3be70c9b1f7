"""ClusterDatabase: what every statement of a `PostgresStateStore` needs. It is that store's base class."""

from dbgrains.backends.postgres.plans import PlanGuard
from dbgrains.backends.postgres.pool import PostgresPool


class ClusterDatabase:
    """The connections to a database, and the cluster whose rows they read and write."""

    def __init__(self, pool: PostgresPool) -> None:
        self.pool = pool
        self._cluster = ""
        self._plan_guard = PlanGuard()
        self.passed_us = 0
        """Time that `Reminders.pass_time` has added to the server's clock, for the reminders in this database."""

    @property
    def cluster(self) -> str:
        """The name of the cluster, or '' before the store is attached to one."""
        return self._cluster
