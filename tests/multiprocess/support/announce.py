"""Tells the parent process that a member is ready, as `MemberProcess` expects it, whichever version the member runs."""

from __future__ import annotations

import json
import sys
from typing import Any


def announce(**facts: Any) -> None:
    """As `dbgrains.testing.member_process.announce` of this checkout."""
    sys.stdout.write(json.dumps({"dbgrains announces": facts}) + "\n")
    sys.stdout.flush()
