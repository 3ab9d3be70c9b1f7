"""The package version, which members also report to each other."""

import re
from typing import Final

__version__: Final = "0.12.0"
"""The installed version of dbgrains."""


def major_and_minor(version: str) -> tuple[int, int]:
    """For example (0, 6) for "0.6.0.dev0". An empty or malformed version is (0, 0), older than every release."""
    numbers = re.match(r"(\d{1,9})\.(\d{1,9})", version)
    return (int(numbers[1]), int(numbers[2])) if numbers else (0, 0)
