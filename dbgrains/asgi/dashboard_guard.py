"""Header checks that protect the dashboard from cross-origin requests and DNS rebinding.

The static page contains no data, so any browser with an allowed `Host` may load it. Only that page may use `api/`:

    Host        must be an allowed name. This prevents DNS rebinding
    Origin      if present, must be the host itself or one of `hosts`, because proxies may rewrite `Host`
    token       must match the token in the initial URL. It is sent in a header, which cross-origin pages cannot set.
                A cookie would leak to other services on the same host
"""

from collections.abc import Collection, Mapping
from hmac import compare_digest
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

from starlette.exceptions import HTTPException

LOOPBACK_HOSTS: Final = frozenset(("localhost", "127.0.0.1", "::1"))

OWN_PAGE: Final = ("same-origin", "none", "")
"""`Sec-Fetch-Site` values of same-origin and user-initiated requests. Old browsers omit the header."""


class Rejected(HTTPException):
    """The dashboard's own refusal. Any other `HTTPException`, as from `login`, is left to the parent application."""


def check_host(headers: Mapping[str, str], hosts: Collection[str]) -> None:
    """Reject a request for its `Host` or `Origin`. `hosts` are allowed besides loopback."""
    host = headers.get("host", "")
    if hostname_of(f"//{host}") not in (*LOOPBACK_HOSTS, *hosts):
        raise Rejected(
            HTTPStatus.FORBIDDEN,
            f"The dashboard is not expected at the host {host!r:.100}. Name it: dashboard(cluster, hosts=[...])",
        )
    origin = headers.get("origin")
    if origin is not None and address_of(origin) != host.lower() and hostname_of(origin) not in hosts:
        raise Rejected(HTTPStatus.FORBIDDEN, f"The dashboard rejects cross-origin requests from {origin!r:.100}.")


def check_api_request(headers: Mapping[str, str], token: str | None) -> None:
    """Reject an API request that is not from the dashboard's page. `token` is None if the dashboard uses a login."""
    if headers.get("sec-fetch-site", "") not in OWN_PAGE:
        raise Rejected(HTTPStatus.FORBIDDEN, "The dashboard accepts only same-origin requests.")
    given = headers.get("authorization", "").removeprefix("Bearer ")
    if token is not None and not compare_digest(given.encode(), token.encode()):
        raise Rejected(
            HTTPStatus.UNAUTHORIZED,
            "The dashboard token is missing, or is from an earlier run. Open the full URL that "
            "`dbgrains dashboard` printed.",
        )


def hostname_of(url: str) -> str:
    """Return the host name of a URL without port or brackets, or "" if it has none."""
    try:
        return (urlsplit(url).hostname or "").rstrip(".")
    except ValueError:
        return ""


def address_of(url: str) -> str:
    """Return the host and port of a URL, or "" if it has none."""
    try:
        return urlsplit(url).netloc.lower()
    except ValueError:
        return ""
