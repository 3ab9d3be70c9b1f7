"""Releases the records that name this member but have no activation (rule R6 in `lease`)."""

from collections.abc import Sequence
from itertools import batched
from typing import NamedTuple, cast

from dbgrains.interfaces.plugins import Activation, ClusterServices
from dbgrains.logs.logger import get_logger
from dbgrains.lookups.db import lease as decide
from dbgrains.lookups.db.claims import Claims
from dbgrains.lookups.db.shard import Shard
from dbgrains.lookups.db.storage import IdentityStorage, KeyListing, Record
from dbgrains.model.identity import ClusterIdentity, from_key_form

log = get_logger(__name__)


class PageResult(NamedTuple):
    next_cursor: int
    """0 after the last page."""
    is_settled: bool
    """False if a record must be checked again, because its activation may be starting or is about to be dropped."""


class Orphans:
    """Releases this member's *orphans* on one shard: database records that name it as the owner of a grain that is not
    active here. An orphan keeps all other members from activating that grain.

    Orphans remain if all replies to a claim were lost, a release was abandoned, or the database was rolled back.
    """

    def __init__(self, shard: Shard, storage: IdentityStorage, services: ClusterServices, claims: Claims) -> None:
        self._shard = shard
        self._storage = storage
        self._services = services
        self._claims = claims
        self._log = log.bind(cluster=services.cluster_name, member=shard.member_id, shard=shard.number)

    async def try_release_all(self) -> bool:
        """Release all orphans without pausing. Return False if a record must be checked again later."""
        page = await self.release_page(cursor=0)
        is_settled = page.is_settled
        while page.next_cursor != 0:
            page = await self.release_page(page.next_cursor)
            is_settled = is_settled and page.is_settled
        return is_settled

    async def release_page(self, cursor: int) -> PageResult:
        """Read one page of this member's records, and release the orphans among them. The first cursor is 0.

        A claim sent after this check is safe: it gets a new token, and a release deletes only a matching token.
        """
        next_cursor, records = await self._read_candidates(cursor)
        is_settled = True
        orphans = []
        for key, token in dict(records).items():  # a page can list a key twice
            identity = from_key_form(key)
            activation = self._services.find_activation(identity)
            if activation is not None:
                if self._is_suspended_permanently(activation):
                    is_settled = False  # the audit will drop this activation, and its record may then be an orphan
            elif self._may_be_starting(key, identity, token):
                # Releasing this record would let another member activate the grain while it starts here.
                is_settled = False
            else:
                orphans.append((key, token))
        await self._release(orphans)
        return PageResult(next_cursor, is_settled)

    async def _read_candidates(self, cursor: int) -> tuple[int, list[tuple[str, int]]]:
        """Return the next cursor, and the (key, token) of each record on this page that may be an orphan."""
        shard, storage = self._shard, self._storage
        can_list_keys = hasattr(type(storage), "keys_of")  # check the class: a proxy may appear to have any attribute
        if not can_list_keys:
            return await storage.records_of(shard.number, shard.member_id, cursor)

        # Listing keys costs much less than reading records, and nearly all keys belong to active grains.
        next_cursor, keys = await cast(KeyListing, storage).keys_of(shard.number, shard.member_id, cursor)
        candidate_keys = []
        for key in dict.fromkeys(keys):  # a page can list a key twice
            activation = self._services.find_activation(from_key_form(key))
            if activation is None or self._is_suspended_permanently(activation):
                candidate_keys.append(key)
        return next_cursor, await self._read_own_records(candidate_keys)

    async def _read_own_records(self, keys: Sequence[str]) -> list[tuple[str, int]]:
        """Return the (key, token) of those keys whose record exists and names this member."""
        own = []
        for batch in batched(keys, self._storage.batch_max):
            records = await self._storage.lookup(self._shard.number, batch)
            for key, record in zip(batch, records, strict=True):
                if isinstance(record, Record) and record.member_id == self._shard.member_id:
                    own.append((key, record.token))
        return own

    async def _release(self, orphans: Sequence[tuple[str, int]]) -> None:
        released = 0
        for batch in batched(orphans, self._storage.batch_max):
            released += await self._storage.release(self._shard.number, self._shard.member_id, batch)
        if released:
            self._log.info("released orphaned records", records=released)

    def _is_suspended_permanently(self, activation: Activation) -> bool:
        """Return True if the activation's era was removed. It can never run again, and the audit will drop it."""
        return self._shard.era_of(activation.fence) is None

    def _may_be_starting(self, key: str, identity: ClusterIdentity, token: int) -> bool:
        """Return True if the record may have just been granted, so that its activation has yet to appear."""
        if self._claims.may_have_created(key, token):
            return True
        # Callers also wait for an activation while the database delays claims after data loss. Unreleased orphans
        # prolong that delay, so a record from before the loss must not wait for those callers in turn.
        may_be_new_grant = decide.may_be_of_this_generation(self._shard.lease, token)
        return may_be_new_grant and self._services.is_activating(identity)
