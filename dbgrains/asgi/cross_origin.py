"""Detect cross-origin browser requests, which carry the user's cookies (CSRF)."""

from __future__ import annotations

from collections.abc import Mapping

from dbgrains.asgi.dashboard_guard import OWN_PAGE, address_of


def is_cross_origin(headers: Mapping[str, str]) -> bool:
    """True if a browser sent the request for a page of another origin, including another host of the same site."""
    if (site := headers.get("sec-fetch-site")) is not None:
        return site not in OWN_PAGE
    origin = headers.get("origin")  # fallback for old browsers, and for new ones without TLS
    hosts = {headers[name].lower() for name in ("host", "x-forwarded-host") if name in headers}
    return origin is not None and address_of(origin) not in hosts
