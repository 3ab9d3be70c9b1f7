"""Gossips the highest fencing tokens that members have seen, so that tokens keep increasing after data loss.

Each renewal sends the highest token to the database, which grants none below it. See `model/token_floor.py`.
"""

from __future__ import annotations

from collections.abc import Sequence

from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.lookups.db.shard import Shard
from dbgrains.membership.heartbeat import GossipKeys
from dbgrains.model import token_floor as decide


class TokenExchange:
    """Publishes the largest tokens that this member has seen, and learns those of its peers."""

    def __init__(self, shards: Sequence[Shard], services: ClusterServices) -> None:
        self._shards = shards
        self._services = services
        self._interval_s = services.config.lease.renew_interval_s
        self._due = 0.0

    def exchange(self) -> None:
        """Exchange tokens, at most once per renewal interval. Called after a renewal on any shard."""
        now = self._services.clock.now()
        if now < self._due:
            return
        self._due = now + self._interval_s / 2  # renewals come a little early now and then
        told = decide.merge_floors(self._services.said(GossipKeys.TOKENS), len(self._shards))
        for shard, token in zip(self._shards, told, strict=True):
            shard.observe(token)
        floors_to_publish = decide.floors_to_publish([shard.lease.token_seen for shard in self._shards], told)
        if floors_to_publish is not None:
            self._services.say(GossipKeys.TOKENS, floors_to_publish)
