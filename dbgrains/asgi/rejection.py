"""The exception for requests that the gateway rejects."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus


class Rejected(Exception):
    """Raised before a call has started. The message is sent to the client."""

    def __init__(self, status: HTTPStatus, text: str, *, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(text)
        self.status = status
        self.headers = headers
