"""`dbgrains end`: deactivate a grain, even if it is stuck in a method."""

import sys

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, GrainName, grain_named, inspects_cluster, who_asks
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, say, show_json
from dbgrains.management.member.operator import DeactivateGrain, DeactivationBegun, FindIdentity, IdentityFound


@inspects_cluster()
def end(identity: GrainName, address: Address, as_json: AsJson = False) -> None:
    """Deactivate a grain, even if it is stuck. Its running method is cancelled, and the caller gets an error.

    Queued calls run in the next activation. Exits with 1 if the grain is not active.
    """
    kind, name = grain_named(identity)
    found = carry_out(lambda: _end(address, kind, name), as_json=as_json)
    if as_json:
        show_json(found)
    elif found["member"] is None:
        say(f"{kind}/{name} is not active.")
    elif found["cancelled"]:
        say(f"{kind}/{name} is being deactivated on {found['member']}; its method {found['cancelled']} was cancelled.")
    else:
        say(f"{kind}/{name} is being deactivated on {found['member']}.")
    sys.exit(EXIT_PROBLEM_FOUND if found["member"] is None else EXIT_GOOD)


async def _end(address: Address, kind: str, identity: str) -> dict[str, object]:
    async with observing(address) as observer:
        found = await observer.ask_any(FindIdentity(kind, identity), IdentityFound)
        owner = next((member for member in observer.members if member.id == found.member_id), None)
        if owner is None:
            observer.check_hosted(kind)
            return {"member": None, "cancelled": None}
        asked = DeactivateGrain(kind, identity, found.token, asked_by=who_asks())
        begun = await observer.ask(owner, asked, DeactivationBegun)
        return {"member": owner.id, "cancelled": begun.cancelled or None}
