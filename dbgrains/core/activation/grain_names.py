"""Resolves the names by which other processes address this member's grains, such as `@grain/cart/42`. A name is parsed
once into a `Finder`: a function that returns the current receiver, and is called for each message.

    @grain/<kind>/<identity>    the current activation, even while it starts; a request fails if there is none
    @place/<kind>/<identity>    the identity; a request activates the grain if needed
    @enter/<kind>/<identity>    like @place, but always through the activator, for deduplication and probes
"""

from functools import partial

from dbgrains.actor.process import Headers, Process, Sender
from dbgrains.errors import InvalidIdentityError
from dbgrains.model.identity import ClusterIdentity, check_name, from_key_form
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.actor.process_registry import Finder, ProcessRegistry
lazy from dbgrains.core.activation.activator import Activator


def serve_grain_names(registry: ProcessRegistry, activator: Activator) -> None:
    """Make this member's grains reachable from other processes."""
    registry.add_namespace("@grain", partial(_activation_finder, activator))
    registry.add_namespace("@place", partial(_identity_finder, activator))
    registry.add_namespace("@enter", partial(_activator_finder, activator))


def stop_serving_grain_names(registry: ProcessRegistry) -> None:
    """Remove the names again. The next incarnation registers its own."""
    registry.remove_namespace("@grain")
    registry.remove_namespace("@place")
    registry.remove_namespace("@enter")


def _activation_finder(activator: Activator, key: str) -> Finder | None:
    """Return a function that finds the current activation of a key such as "cart/42", and never activates it."""
    if key.count("/") > 1:  # "cart/42/worker" is a child actor of a grain
        return None
    name = from_key_form(key)
    hosted = activator.kinds.get(name.kind)
    if hosted is None or hosted.has_max_active:  # the activator records each use, to evict the least recently used
        return partial(activator.receiver, name.kind, name.identity)
    return partial(hosted.receiver, name.identity)


def _identity_finder(activator: Activator, key: str) -> Finder | None:
    """Return a function that finds the receiver for `@place/<key>`, or None if `key` is not a valid identity.

    The function is called for each message. It returns the active grain, or else a process that activates the grain.
    """
    name = _parse_identity(key)
    if name is None:
        return None
    fallback = _IdentityProcess(activator, name)
    hosted = activator.kinds.get(name.kind)
    if hosted is None or hosted.has_max_active:  # the activator records each use, to evict the least recently used
        return fallback.find
    return partial(hosted.active.get, name.identity, fallback)  # runs no Python code per message


def _activator_finder(activator: Activator, key: str) -> Finder | None:
    """Resolve `@enter/<key>`, whose requests pass through the activator even if the grain is active."""
    name = _parse_identity(key)
    if name is None:
        return None
    process = _IdentityProcess(activator, name)
    return lambda: process


def _parse_identity(key: str) -> ClusterIdentity | None:
    """Parse an identity; None if it is invalid. Callers validate identities too, but a third-party peer may not."""
    name = from_key_form(key)
    try:
        check_name("identity", name.identity)
    except InvalidIdentityError:
        return None
    return name


class _IdentityProcess(Process):
    """Receives the requests for an identity that may not be active."""

    __slots__ = ("_activator", "_name")

    def __init__(self, activator: Activator, name: ClusterIdentity) -> None:
        self._activator = activator
        self._name = name

    def find(self) -> Process:
        return self._activator.find(self._name.kind, self._name.identity) or self

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        self._activator.post_request(self._name.kind, self._name.identity, message, sender, headers, deadline)

    def _try_shed(self, item: Queued, waited_s: float = 0.0) -> bool:
        hosted, shedder = self._activator.kinds.get(self._name.kind), self._activator.shedder
        return hosted is not None and shedder.try_shed(hosted.load, self._name.identity, item, waited_s=waited_s)

    def post_system(self, message: object) -> None:
        """Ignore the message: only an activation can be stopped or watched, not an identity."""
