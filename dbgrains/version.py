"""The package version, which members also report to each other."""

from __future__ import annotations

from typing import Final

__version__: Final = "0.6.0.dev0"
"""The installed version of dbgrains."""
