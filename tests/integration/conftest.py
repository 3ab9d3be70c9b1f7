"""Imported before the tests: grpc reads its log verbosity on import, and the package lowers it."""

from __future__ import annotations

import dbgrains.grpc_server  # noqa: F401
