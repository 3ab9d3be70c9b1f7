"""The embedded Lua interpreter, which runs Redis scripts without a server."""

import pytest


def require_lua():
    """Return lupa's Lua 5.1, or skip the test."""
    return pytest.importorskip("lupa.lua51", reason="lupa is not installed")
