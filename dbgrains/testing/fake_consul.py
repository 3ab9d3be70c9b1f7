"""A fake of the Consul key-value API that `ConsulProvider` uses, for tests without a Consul agent.

    async with FakeConsul() as consul:
        provider = ConsulProvider(consul.url)  # or consul.provider()

It follows Consul's documentation, and passes the provider conformance suites.
"""

import ssl
from collections.abc import Mapping
from typing import Final, Literal

from aiohttp import web

from dbgrains.backends.discovery.consul import ConsulProvider
from dbgrains.testing.fake_server import FakeServer

DATACENTER: Final = "dc1"

TOKEN_HEADER: Final = "X-Consul-Token"


class FakeConsul(FakeServer):
    """A fake Consul key-value store. `tokens` maps ACL tokens to permissions, and None disables ACLs."""

    def __init__(
        self, *, tokens: Mapping[str, Literal["read", "write"]] | None = None, tls: ssl.SSLContext | None = None
    ) -> None:
        super().__init__(tls=tls)
        self.tokens = tokens
        self._index = 10

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/v1/kv/{key:.*}", self._read), web.put("/v1/txn", self._change)]

    def provider(self) -> ConsulProvider:
        return ConsulProvider(self.url)

    def evict(self, cluster: str, member_id: str) -> None:
        del self.entries[f"dbgrains/{cluster}/members/{member_id}"]

    def _rejection(self, request: web.Request) -> web.Response | None:
        """Return the error that an agent sends before it evaluates the operation, if any."""
        if request.query.get("dc", DATACENTER) != DATACENTER:
            return web.Response(status=500, text="No path to datacenter")
        if self.tokens is not None and request.headers.get(TOKEN_HEADER, "") not in ("", *self.tokens):
            return web.Response(status=403, text="ACL not found")
        return None

    def _permission(self, request: web.Request) -> str:
        return "write" if self.tokens is None else self.tokens.get(request.headers.get(TOKEN_HEADER, ""), "")

    async def _read(self, request: web.Request) -> web.Response:
        if (rejection := self._rejection(request)) is not None:
            return rejection
        key = request.match_info["key"]
        is_recursive = "recurse" in request.query
        if not self._permission(request):
            # Consul silently filters a listing by the token's permissions.
            return web.Response(status=404) if is_recursive else web.Response(status=403, text=_denied("read", key))
        found = [
            row for name, row in sorted(self.entries.items()) if (name.startswith(key) if is_recursive else name == key)
        ]
        return web.json_response(found) if found else web.Response(status=404)

    async def _change(self, request: web.Request) -> web.Response:
        """Apply a transaction of one check-and-set operation: `[{"KV": {"Verb", "Key", "Index", "Value"}}]`.

        The verb "cas" writes and "delete-cas" deletes. Both apply only if `Index` equals the key's `ModifyIndex`, which
        is its version. An index of 0 means that the key must not exist. The reply omits the value.
        """
        if (rejection := self._rejection(request)) is not None:
            return rejection
        [operation] = await request.json()
        change = operation["KV"]
        key = change["Key"]
        row = self.entries.get(key)
        if self._permission(request) != "write":
            return _conflict(_denied("write", key))
        current_index = row["ModifyIndex"] if row else 0
        if change["Index"] != current_index:
            return _conflict(f'failed to set key "{key}", index is stale')
        if change["Verb"] == "delete-cas":
            del self.entries[key]
            return web.json_response({"Results": [], "Errors": None})
        if row is None or row["Value"] != change["Value"]:  # writing the same value keeps the index
            self._index += 1
            self.entries[key] = {"Key": key, "Value": change["Value"], "ModifyIndex": self._index}
        return web.json_response({"Results": [{"KV": self.entries[key] | {"Value": None}}], "Errors": None})


def _denied(right: str, key: str) -> str:
    return f"Permission denied: token with AccessorID '00000000' lacks permission 'key:{right}' on \"{key}\""


def _conflict(reason: str) -> web.Response:
    return web.json_response({"Results": None, "Errors": [{"OpIndex": 0, "What": reason}]}, status=409)
