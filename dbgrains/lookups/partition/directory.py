"""One member's partition of the directory: the location of each activation whose identity it owns.

Grants are issued only here, so concurrent requests from any members produce one activation. The directory is in memory.
After a membership change, new owners rebuild it from the reports of the members that run the grains.

A view change moves no entries, so that it never blocks the event loop. Entries of earlier views stay in older *layers*.
Such an entry is valid if this member has owned the identity in every view since. A background task migrates valid
entries to the newest layer and drops the rest.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dbgrains.concurrency.time_slice import paced
from dbgrains.interfaces.plugins import Admission, Elsewhere, Granted, Later, Placement
from dbgrains.logs.logger import get_logger
from dbgrains.lookups.handover.codec import HeldIdentity
from dbgrains.lookups.handover.exchange import Handover
from dbgrains.lookups.handover.rules import DirectoryEntry, Ownership, Tenure, merge, next_token

log = get_logger(__name__)


class Superseded(NamedTuple):
    """A duplicate activation that must be deactivated because an older one exists."""

    member_id: str
    held: HeldIdentity


class _Layer:
    """The entries created in one view."""

    __slots__ = ("by_kind", "ownership")

    def __init__(self, ownership: Ownership) -> None:
        self.ownership = ownership
        self.by_kind: dict[str, dict[str, DirectoryEntry]] = {}

    def get(self, kind: str, identity: str) -> DirectoryEntry | None:
        entries = self.by_kind.get(kind)
        return None if entries is None else entries.get(identity)

    def put(self, kind: str, identity: str, entry: DirectoryEntry) -> None:
        self.by_kind.setdefault(kind, {})[identity] = entry

    def remove(self, kind: str, identity: str) -> None:
        entries = self.by_kind.get(kind)
        if entries is not None:
            entries.pop(identity, None)


class Directory:
    """Records which member runs each grain whose identity this member *owns*. Ownership changes with the *view* (member
    list). Each view adds a *layer* for new entries, and older layers are merged into it in the background. After a view
    change, members *report* the grains that they run, so that new owners can fill in their directories.
    """

    def __init__(self, handover: Handover) -> None:
        self.duplicates = 0
        """The number of duplicate activations found."""
        self._handover = handover
        self._layers = [_Layer(handover.tenure.now)]
        self._last_token = 0

    # --- granting -----------------------------------------------------------------------------------------

    def claim(self, member_id: str, kind: str, identity: str) -> Admission:
        """Decide whether `member_id`, which does not run the identity, may activate it."""
        handover = self._handover
        tenure = handover.tenure
        # A missing entry proves nothing while reports are outstanding, or if another member may have replaced this one.
        # `settled` rules out the first. `is_registered` rules out the second: this member is still in the view.
        if not handover.is_registered or not handover.settled(kind, identity):
            return Later(handover.retry_after_s, handover.why_not_settled())
        entry = self._get(kind, identity)
        if entry is not None and entry.member_id != member_id:
            member = tenure.now.view.topology.get(entry.member_id)
            if member is not None:
                return Elsewhere(member.id, member.address)
            if handover.may_still_run(entry.member_id, kind, identity):
                return Later(
                    handover.retry_after_s, f"{entry.member_id} left the list of members, and may still run it"
                )
        # No other member runs the grain. A leftover entry is replaced, under a higher fencing token.
        self._last_token = token = next_token(self._last_token, tenure.now.view, handover.services.clock.wall)
        self._layers[-1].put(kind, identity, DirectoryEntry(member_id, token))
        return Granted(token, None)

    def release(self, member_id: str, held: HeldIdentity) -> bool:
        """Remove the entry of a deactivated grain. Returns False if this member no longer owns the identity."""
        if not self._handover.tenure.owns(held.kind, held.identity):
            return False
        entry = self._get(held.kind, held.identity)
        if entry == DirectoryEntry(member_id, held.token):
            for layer in self._layers:
                layer.remove(held.kind, held.identity)
        return True

    def find(self, kind: str, identity: str) -> Placement | None:
        """Return the location of an activation. Returns None while this member's registration has expired."""
        if not self._handover.is_registered:
            return None
        entry = self._get(kind, identity)
        if entry is None:
            return None
        member = self._handover.tenure.now.view.topology.get(entry.member_id)
        if member is None:
            return None
        return Placement(member.id, member.address, entry.token, live=True)

    # --- view changes --------------------------------------------------------------------------------------

    def install(self, tenure: Tenure) -> None:
        self._layers.append(_Layer(tenure.now))

    async def update_entries(self) -> None:
        """Migrate the valid entries of older layers to the newest one.

        Other tasks use the directory while `paced` yields. That is safe because each entry is looked up again just
        before it moves, so it cannot overwrite a newer grant or undo a release.
        """
        while len(self._layers) > 1:
            layer, newest = self._layers[-2], self._layers[-1]
            view = newest.ownership.view
            for kind, entries in list(layer.by_kind.items()):
                async for identity in paced(list(entries)):
                    entry = self._get(kind, identity)
                    if entry is not None and (entry.member_id in view or entry.member_id in self._handover.departed):
                        newest.put(kind, identity, entry)
                    entries.pop(identity, None)
            self._layers.remove(layer)

    def merge_report(self, source: str, rows: Sequence[HeldIdentity]) -> list[Superseded]:
        """Record the activations that `source` runs in our partition. Returns the duplicates to deactivate."""
        superseded = []
        for held in rows:
            if self._handover.tenure.owns(held.kind, held.identity):
                self._last_token = max(self._last_token, held.token)  # our later grants need higher fencing tokens
                if (duplicate := self._record_reported(source, held)) is not None:
                    superseded.append(duplicate)
        return superseded

    def _record_reported(self, source: str, held: HeldIdentity) -> Superseded | None:
        """Record that `source` runs a grain. If another member runs it too, return the activation that must stop."""
        kind, identity, token = held
        view = self._handover.tenure.now.view
        known = self._get(kind, identity)
        if known is not None and known.member_id not in view and source in view:
            known = None  # a stale entry: departed members do not release their grants
        if known is not None and known.member_id != source and self._is_complete_for(kind, identity):
            # We needed no report for this identity, so our entry is right and the report is outdated. Its activation
            # should have stopped since. If it has not, `source` deactivates and logs it.
            return Superseded(source, held)

        merged = merge(known, DirectoryEntry(source, token))  # of two members' activations, the older one stays
        self._layers[-1].put(kind, identity, merged.keep)
        younger = merged.end
        if younger is None or younger.member_id not in view:
            return None
        self.duplicates += 1
        log.error(
            "duplicate activation, the younger one ends",
            cluster=self._handover.services.cluster_name,
            member=younger.member_id,
            kind=kind,
            identity=identity,
            token=younger.token,
            stays_on=merged.keep.member_id,
        )
        return Superseded(younger.member_id, HeldIdentity(kind, identity, younger.token))

    def _is_complete_for(self, kind: str, identity: str) -> bool:
        """True if the directory is authoritative for this identity without further reports."""
        return self._handover.is_ordered and self._handover.tenure.settled(kind, identity)

    # --- layers -------------------------------------------------------------------------------------------

    def _get(self, kind: str, identity: str) -> DirectoryEntry | None:
        """The newest entry, if this member has owned the identity in every view since the entry was created.

        If another member owned it in between, the grain may have moved without our knowledge.
        """
        newest = self._layers[-1]
        entry = newest.get(kind, identity)
        if entry is not None or len(self._layers) == 1:
            return entry
        tenure = self._handover.tenure
        later_views: list[Ownership] = [newest.ownership]
        for layer in reversed(self._layers[:-1]):
            entry = layer.get(kind, identity)
            if entry is not None:
                return entry if tenure.owned_throughout(kind, identity, tuple(later_views)) else None
            later_views.append(layer.ownership)
        return None

    def __len__(self) -> int:
        return sum(len(entries) for layer in self._layers for entries in layer.by_kind.values())
