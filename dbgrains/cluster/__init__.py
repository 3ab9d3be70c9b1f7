"""Keeps old imports working. `Cluster` is in `api/cluster.py`, and its implementation in `core/cluster`.

`renamed` forwards the modules that have no file here.
"""

from __future__ import annotations

from dbgrains.renamed import PACKAGES, attribute_of_package


def __getattr__(name: str) -> object:
    return attribute_of_package(__name__, PACKAGES[__name__], name)
