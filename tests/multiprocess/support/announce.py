"""Tells the parent process that a member is ready, as `MemberProcess` expects it, whichever version the member runs."""

import json
import sys
from typing import Any

from dbgrains import Cluster
from dbgrains.testing.member_process import parent_gone


def announce(**facts: Any) -> None:
    """As `dbgrains.testing.member_process.announce` of this checkout."""
    sys.stdout.write(json.dumps({"dbgrains announces": facts}) + "\n")
    sys.stdout.flush()


async def announce_and_stay(cluster: Cluster) -> None:
    """For `run(until=...)`: notify the parent process of the join, and run until the parent exits."""
    announce(member_id=cluster.system.id)
    await parent_gone()
