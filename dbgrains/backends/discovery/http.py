"""A small HTTP client for registry APIs, with one timeout per call and actionable errors.

This is the only module that imports aiohttp, an optional dependency. Import it only when a provider is constructed.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp.abc import AbstractResolver, ResolveResult

from dbgrains.concurrency.reading_timeout import ReadingTimeout
from dbgrains.errors import StorageConfigError, StorageError, StorageUnavailableError
from dbgrains.remote.transport.dialing import addresses_of

RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Limit on the size of a response. Thousands of members need only a few megabytes."""

SHOWN_CHARACTERS: Final = 200
"""Length of the excerpt of an unexpected response in an error message."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """An HTTP response. `call` describes the request, for error messages."""

    call: str
    status: int
    body: bytes

    @property
    def is_success(self) -> bool:
        return 200 <= self.status < 300

    def read[T](self, type: type[T]) -> T:
        """Decode the JSON body. Raises StorageConfigError for anything else, such as a proxy's error page."""
        try:
            return msgspec.json.decode(self.body, type=type)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise self.unexpected() from error

    def unexpected(self) -> StorageConfigError:
        """Create the error for a response that this API would not send."""
        return StorageConfigError(
            f"{self.call}: got status {self.status} with {self.text!r}, which is not a response of this API. Check "
            "the address, and whether a proxy or a login page is in between"
        )

    @property
    def text(self) -> str:
        """The start of the body, on one line."""
        return " ".join(self.body[: 4 * SHOWN_CHARACTERS].decode(errors="replace").split())[:SHOWN_CHARACTERS]


class HttpApi:
    """A client for one server. `headers` is called for each request, because tokens rotate. Headers are never logged.

    `server_name` is the name in the server's certificate, if it differs from the host in the URL.
    """

    def __init__(
        self,
        url: str,
        *,
        timeout_s: float,
        headers: Callable[[], Mapping[str, str]],
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> None:
        self._url = url.rstrip("/")
        self._server_name = server_name
        self._headers = headers
        self._timeout_s = timeout_s
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=2, ssl=True if tls is None else tls, resolver=_Resolver(timeout_s)),
            timeout=aiohttp.ClientTimeout(total=None),  # `call` applies the timeout
            cookie_jar=aiohttp.DummyCookieJar(),
        )

    async def close(self) -> None:
        await self._session.close()

    async def call(self, method: str, path: str, body: object = None, **query: str) -> HttpResponse:
        """Send a request. Raises StorageUnavailableError for connection errors, timeouts, and statuses 429 and 5xx."""
        call = f"{method} {self._url}{path}"
        data = None if body is None else msgspec.json.encode(body)
        headers = self._headers()
        try:
            async with (
                ReadingTimeout(asyncio.get_running_loop().time() + self._timeout_s),
                self._session.request(
                    method,
                    self._url + path,
                    params=query,
                    data=data,
                    headers=headers,
                    allow_redirects=False,
                    server_hostname=self._server_name,
                ) as response,
            ):
                reply = HttpResponse(call, response.status, await _read_body(response, call))
        except StorageError:  # from `_read_body`; some are ValueErrors
            raise
        except aiohttp.ClientConnectorCertificateError as error:
            raise StorageConfigError(
                f"{self._url}: its certificate is not trusted: {error.certificate_error}"
            ) from error
        except aiohttp.ClientConnectorSSLError as error:
            raise StorageConfigError(f"{self._url}: no TLS connection: {error}. Does it speak TLS there?") from error
        except TimeoutError as error:
            raise StorageUnavailableError(f"{call}: no answer within {self._timeout_s:g} s") from error
        except (aiohttp.ClientError, OSError) as error:
            raise StorageUnavailableError(f"{call}: {str(error) or type(error).__name__}") from error
        except ValueError as error:  # the token has a line break, for instance
            raise StorageConfigError(f"{call}: the request can't be made: {type(error).__name__}") from error
        if reply.status == 429 or reply.status >= 500:
            raise StorageUnavailableError(f"{call}: status {reply.status}: {reply.text}")
        return reply


async def _read_body(response: aiohttp.ClientResponse, call: str) -> bytes:
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > RESPONSE_BYTES_MAX:
            raise StorageConfigError(f"{call}: the answer has more than {RESPONSE_BYTES_MAX} bytes")
    return bytes(body)


class _Resolver(AbstractResolver):
    """Resolves names in dedicated threads. aiohttp uses the default executor, which the application may saturate."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        found = await addresses_of(host, port, timeout_s=self._timeout_s)
        return [_result(host, port, of, address) for of, address in found if family in (of, socket.AF_UNSPEC)]

    async def close(self) -> None:
        """Do nothing: pending lookups time out."""


def _result(host: str, port: int, family: socket.AddressFamily, address: Any) -> ResolveResult:
    flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    return ResolveResult(hostname=host, host=address[0], port=port, family=family, proto=0, flags=flags)
