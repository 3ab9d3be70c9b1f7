"""The grants of idle grains that a leaving member has stopped, but not released.

Releasing a grant costs more than stopping an idle grain, and the member gives up all of them when it leaves.
Until then, the lookup still directs callers here, so a grant is released early if its grain is called.
"""

from collections.abc import Callable, Iterable

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.activation.pending_activation import PendingActivation, Phase
from dbgrains.interfaces.capabilities import release_on_leave_of
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.interfaces.plugins import IdentityLookup

log = get_logger(__name__)


class DeferredReleases:
    """The grains that a leaving member has stopped but still owns, because releasing them one by one is slow."""

    def __init__(
        self, kinds: Iterable[str], lookup: IdentityLookup, redirect: Callable[[PendingActivation], None]
    ) -> None:
        self._redirect = redirect
        self._lookup = lookup
        self._release_on_leave = release_on_leave_of(lookup)
        self.is_supported = self._release_on_leave is not None
        """False if the lookup needs a release for each grain."""
        self._tokens: dict[str, dict[str, int]] = {kind: {} for kind in kinds}
        """The fencing tokens of the grants, by kind and identity."""
        self._tasks = TaskSet(log, "release failed")
        """Not among the activator's tasks: under constant load, a drain that waited for these would never end."""

    def add(self, cell: GrainCell) -> None:
        self._tokens[cell.hosted.name][cell.identity] = cell.token

    def try_release_for(self, request: Queued, hosted: HostedKind, identity: str) -> bool:
        """Give up ownership of a stopped grain that is called again, and then redirect `request` to another member.

        That member could not activate the grain before the release. Returns False if no release was deferred for it.
        """
        token = self._tokens[hosted.name].pop(identity, None)
        if token is None:
            return False
        pending = hosted.pending[identity] = PendingActivation(hosted, identity, Phase.RELEASING)
        pending.park(request)
        release = self._lookup.release(ClusterIdentity(hosted.name, identity), token)
        self._tasks.spawn(release, f"dbgrains release {hosted.name}").add_done_callback(
            lambda _: self._redirect(pending)
        )
        return True

    async def release_all(self) -> None:
        """Pass the remaining grants to the lookup."""
        if self._release_on_leave is not None:
            for kind, tokens in self._tokens.items():
                await self._release_on_leave(kind, list(tokens.items()))

    async def close(self) -> None:
        """Redirect the callers that still wait for a release. Call this once no more requests arrive."""
        for tokens in self._tokens.values():
            tokens.clear()
        await self._tasks.close()
