"""The result type of the `dbgrains doctor` checks."""

from typing import Literal

import msgspec

Status = Literal["ok", "warning", "problem"]


class Finding(msgspec.Struct, frozen=True):
    """The result of a check, with advice if something is wrong."""

    check: str
    status: Status
    found: str
    advice: str = ""
