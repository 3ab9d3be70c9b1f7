"""Member discovery through Consul's key-value store.

The keys are `dbgrains/<cluster>/members/<member id>` and `dbgrains/<cluster>/members/list`. `kv_rules` describes their
contents and expiry. Consul sessions are not used, because their minimum TTL is 10 s. No services are registered, so
members do not appear in the catalog or in DNS.
"""

import importlib
import os
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

import msgspec

from dbgrains.backends.discovery.kv_provider import RegistryProvider
from dbgrains.backends.discovery.kv_rules import LIST, Entry
from dbgrains.config.checks import check_installed, names_its_settings
from dbgrains.errors import ConfigError, StorageAuthError, StorageConfigError, StorageError, StorageUnavailableError
from dbgrains.errors.failure_text import summary_of
from dbgrains.remote.transport.certificates import trusting
lazy from dbgrains.backends.discovery.http import HttpApi, HttpResponse

DEFAULT_ADDRESS: Final = "127.0.0.1:8500"

type Token = str | Callable[[], str]
"""An ACL token, or a non-blocking function that returns the current token for each request."""


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class ConsulTls:
    """TLS settings for an `https://` Consul URL. The paths name PEM files, which are read when the member starts."""

    ca_path: str | None = None
    """A file or directory of trusted CA certificates. None uses the system's."""

    certificate_path: str | None = None
    """The client certificate, if the server requires one. Its key is in `key_path`."""

    key_path: str | None = None

    check_hostname: bool = True
    """Verify that the server's certificate matches the host, or `server_name` if set."""

    server_name: str | None = None
    """The name in the server's certificate, if it differs from the host. Consul's built-in CA issues certificates for
    `server.<datacenter>.consul`.
    """


class ConsulProvider(RegistryProvider):
    """A cluster provider that stores the member list in Consul.

    `url` points to the local agent or a server. It defaults to CONSUL_HTTP_ADDR, then to http://127.0.0.1:8500.
    Unix sockets and CONSUL_NAMESPACE are not supported.

    `token` needs write permission on `dbgrains/<cluster>/members/`; a client needs only read permission. It defaults to
    the contents of CONSUL_HTTP_TOKEN_FILE, then to CONSUL_HTTP_TOKEN.

    `datacenter` stores the list and must be the same for all members. It defaults to the agent's datacenter.

    `tls` defaults to the variables CONSUL_CACERT or CONSUL_CAPATH, CONSUL_CLIENT_CERT, CONSUL_CLIENT_KEY and
    CONSUL_TLS_SERVER_NAME.

    The cluster's `LeaseConfig` sets the renewal interval, TTL and timeout.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        token: Token | None = None,
        datacenter: str | None = None,
        tls: ConsulTls | None = None,
    ) -> None:
        super().__init__(ConsulRegistry(url, token=token, datacenter=datacenter, tls=tls))


class ConsulRegistry:
    """A `Registry` on Consul keys. It takes the same arguments as `ConsulProvider`."""

    def __init__(
        self,
        url: str | None = None,
        *,
        token: Token | None = None,
        datacenter: str | None = None,
        tls: ConsulTls | None = None,
    ) -> None:
        check_installed("ConsulProvider", "aiohttp", extra="consul")
        # Import now. In `open`, the member is already serving, and the import would block the event loop.
        importlib.import_module("dbgrains.backends.discovery.http")
        self._url = _checked_url(url or _url_of_environment())
        if tls is not None and not self._url.startswith("https:"):
            raise ConfigError(f"ConsulProvider: got TLS settings with {self._url}; expected https://")
        self._token = _token_of_environment() if token is None else token
        self._datacenter = datacenter
        self._tls = tls or _tls_of_environment()
        self._query = {"dc": datacenter} if datacenter else {}
        self._prefix = ""
        self._api: HttpApi | None = None

    async def open(self, cluster: str, timeout_s: float) -> None:
        self._prefix = f"dbgrains/{cluster}/members/"
        tls = _context(self._tls) if self._url.startswith("https:") else None
        self._api = HttpApi(
            self._url, timeout_s=timeout_s, headers=self._headers, tls=tls, server_name=self._tls.server_name
        )

    async def close(self) -> None:
        api, self._api = self._api, None
        if api is not None:
            await api.close()

    async def read(self) -> Mapping[str, Entry]:
        path = f"/v1/kv/{quote(self._prefix)}"
        response = await self._call("GET", path, recurse="true", consistent="true")
        if response.status == 404:
            # Either no keys exist or the token cannot read them. Consul distinguishes these only for a single key.
            if (await self._call("GET", f"{path}{LIST}", consistent="true")).status == 404:
                return {}
            raise StorageUnavailableError(f"{response.call}: the list appeared while it was read")
        start = len(self._prefix)
        return {
            row.Key[start:]: Entry(str(row.ModifyIndex), row.Value or b"")
            for row in response.read(list[_KeyValue])
            if len(row.Key) > start
        }

    async def write(self, name: str, data: bytes, version: str) -> str:
        results = await self._change(_Operation("cas", self._prefix + name, int(version or 0), data))
        return str(results[0].KV.ModifyIndex) if results else ""

    async def delete(self, name: str, version: str) -> bool:
        return await self._change(_Operation("delete-cas", self._prefix + name, int(version))) is not None

    async def check_rights(self) -> None:
        """Raise StorageError if the token lacks write permission. The test deletes a version that does not exist."""
        await self._change(_Operation("delete-cas", f"{self._prefix}{LIST}", 1))

    async def _change(self, operation: _Operation) -> list[_Result] | None:
        """Execute one operation, or return None on a version conflict.

        It uses the transaction API, because only that returns the key's new version.
        """
        response = await self._call("PUT", "/v1/txn", [{"KV": operation}])
        if response.status == 409:
            errors = response.read(_Rejected).Errors
            reason = errors[0].What if errors else ""
            if "ermission denied" in reason:
                raise self._lacks_permission(reason)
            return None
        return response.read(_Done).Results or []

    async def _call(self, method: str, path: str, body: object = None, **query: str) -> HttpResponse:
        if self._api is None:
            raise StorageUnavailableError(f"consul {self._url}: the connection is closed")
        try:
            response = await self._api.call(method, path, body, **self._query, **query)
        except StorageUnavailableError as error:
            if "No path to datacenter" in str(error):
                raise StorageConfigError(f"consul {self._url}: it knows no datacenter {self._datacenter!r}") from error
            raise
        if response.status in (401, 403):
            if "ACL not found" in response.text:
                raise StorageAuthError(f"consul {self._url}: it does not know the token: {response.text}")
            raise self._lacks_permission(response.text)
        is_missing = response.status == 404 and method == "GET" and not response.body  # a proxy's 404 has a body
        if not response.is_success and not is_missing and response.status != 409:
            raise response.unexpected()
        return response

    def _lacks_permission(self, reason: str) -> StorageError:
        return StorageConfigError(
            f"consul {self._url}: {reason}. The token needs the rule "
            f'key_prefix "{self._prefix}" {{ policy = "write" }}, for a client "read"; set '
            "ConsulProvider(token=...) or CONSUL_HTTP_TOKEN"
        )

    def _headers(self) -> Mapping[str, str]:
        try:
            token = self._token() if callable(self._token) else self._token
        except Exception as error:
            raise StorageAuthError(
                f"consul: the function for the token of {self._url} failed: {summary_of(error)}"
            ) from error
        return {"X-Consul-Token": token} if token else {}

    def __repr__(self) -> str:
        return self._url


class _KeyValue(msgspec.Struct, frozen=True):
    """A key in a response. msgspec decodes the base64 value."""

    Key: str
    ModifyIndex: int
    Value: bytes | None = None


class _Result(msgspec.Struct, frozen=True):
    KV: _KeyValue


class _Done(msgspec.Struct, frozen=True):
    Results: list[_Result] | None


class _Error(msgspec.Struct, frozen=True):
    What: str


class _Rejected(msgspec.Struct, frozen=True):
    Errors: list[_Error] | None


class _Operation(msgspec.Struct, frozen=True, omit_defaults=True):
    """One operation of a transaction. `Index` is the expected version, or 0 if the key must not exist."""

    Verb: str
    Key: str
    Index: int
    Value: bytes = b""


def _checked_url(url: str) -> str:
    if not isinstance(url, str):
        raise ConfigError(f"ConsulProvider: got a url of type {type(url).__name__}; expected str")
    if "@" in url:  # not shown: it has a password
        raise ConfigError("ConsulProvider: got a url with credentials; expected http://host:8500, and token=...")
    if "://" not in url:  # the Consul CLI accepts this form too
        url = f"{'https' if _wants_tls() else 'http'}://{url}"
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.query or parts.fragment:
        raise ConfigError(f"ConsulProvider: got url {url!r:.200}; expected http://host:8500 or https://host:8501")
    return url.rstrip("/")


# These environment variables have the same meaning as in the Consul CLI.


def _wants_tls() -> bool:
    return os.environ.get("CONSUL_HTTP_SSL", "").lower() in ("1", "t", "true")


def _url_of_environment() -> str:
    url = os.environ.get("CONSUL_HTTP_ADDR") or DEFAULT_ADDRESS
    return url.removeprefix("http://") if _wants_tls() else url


def _token_of_environment() -> Token:
    path, token = os.environ.get("CONSUL_HTTP_TOKEN_FILE"), os.environ.get("CONSUL_HTTP_TOKEN", "")
    return (lambda: Path(path).read_text(encoding="utf-8").strip() or token) if path else token


def _tls_of_environment() -> ConsulTls:
    return ConsulTls(
        ca_path=os.environ.get("CONSUL_CACERT") or os.environ.get("CONSUL_CAPATH") or None,
        certificate_path=os.environ.get("CONSUL_CLIENT_CERT") or None,
        key_path=os.environ.get("CONSUL_CLIENT_KEY") or None,
        server_name=os.environ.get("CONSUL_TLS_SERVER_NAME") or None,
    )


def _context(tls: ConsulTls) -> ssl.SSLContext:
    try:
        authorities = [] if tls.ca_path is None else sorted(filter(Path.is_file, Path(tls.ca_path).glob("*")))
        context = trusting(authorities[0] if authorities else tls.ca_path)
        for path in authorities[1:]:
            context.load_verify_locations(path)
        context.check_hostname = tls.check_hostname
        if tls.certificate_path is not None:
            context.load_cert_chain(tls.certificate_path, tls.key_path)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        paths = ", ".join(path for path in (tls.ca_path, tls.certificate_path, tls.key_path) if path)
        raise StorageConfigError(f"consul: the TLS files {paths} can't be used: {error}") from error
    return context
