"""Base class of the fake service registries: a loopback HTTP server with fault injection."""

import asyncio
import ssl
from typing import Any, Final, Literal, Self

from aiohttp import web
from aiohttp.typedefs import Handler

from dbgrains.interfaces.plugins import ClusterProvider

Trouble = Literal["", "silent", "failing", "read-only", "proxy"]

SILENCE_S: Final = 3600.0

PROXY_PAGE: Final = "<html><body>Please log in to use the network.</body></html>"


class FakeServer:
    """Base class for fake registries. Entering it with `async with` starts the server and sets `url`."""

    def __init__(self, *, tls: ssl.SSLContext | None = None) -> None:
        self.trouble: Trouble = ""
        """The injected fault: no responses, HTTP 500, failing writes, or a proxy's login page. "" means healthy."""
        self.entries: dict[str, dict[str, Any]] = {}
        """The stored data, in the API's format. Tests may clear, modify, save and restore it."""
        self.url = ""
        """The server's address, once it has started."""
        self._tls = tls
        self._runner: web.AppRunner | None = None

    def provider(self) -> ClusterProvider:
        """Create a cluster provider that uses this server."""
        raise NotImplementedError

    def evict(self, cluster: str, member_id: str) -> None:
        """Delete a member's registration without notifying the member."""
        raise NotImplementedError

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes of this server."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        application = web.Application(middlewares=[self._misbehave])
        application.add_routes(self.routes())
        # Cancel handlers on disconnect, or a "silent" server would accumulate them.
        self._runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1, handler_cancellation=True)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0, ssl_context=self._tls).start()
        scheme = "http" if self._tls is None else "https"
        self.url = f"{scheme}://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()

    @web.middleware
    async def _misbehave(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self.trouble == "silent":
            await asyncio.sleep(SILENCE_S)
        if self.trouble == "proxy":
            return web.Response(text=PROXY_PAGE, content_type="text/html")
        if self.trouble == "failing" or (self.trouble == "read-only" and request.method != "GET"):
            return web.Response(status=500, text="No cluster leader")
        response: web.StreamResponse = await handler(request)
        return response

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.url or 'not started'})"
