"""The embedded Redis of `dbgrains run --dev`."""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import urlsplit

from dbgrains.errors import ConfigError
from dbgrains.testing.redis_server import EmbeddedRedis, Options


@asynccontextmanager
async def dev_server(url: str, data_dir: Path | None) -> AsyncGenerator[None]:
    """Run a Redis at the local `url`, unless one is already running there."""
    if _is_listening(url):
        if data_dir is not None:
            raise ConfigError(
                f"--data-dir {data_dir}: a server is already running at {url}; stop it, or omit --data-dir to use it"
            )
        print(f"Using the server at {url}.", file=sys.stderr)
        yield
        return
    options = None if data_dir is None else _persistence(data_dir)
    # A cluster that finds its data from an earlier server still gets the quarantine: its members may have survived.
    async with EmbeddedRedis(port=urlsplit(url).port, options=options, skip_quarantine=True):
        data = "lost when this command exits; --data-dir persists it" if data_dir is None else f"in {data_dir}"
        print(f"Started a server at {url}. Its data is {data}.", file=sys.stderr)
        yield


def _persistence(data_dir: Path) -> Options:
    """Create the directory, and return the settings that persist each write in it before the reply."""
    try:
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--data-dir {data_dir}: {error.strerror}; choose a writable directory") from error
    quoted = json.dumps(str(data_dir.resolve()), ensure_ascii=False)  # Redis accepts JSON quoting
    return {"dir": quoted, "appendonly": "yes", "appendfsync": "always"}


def _is_listening(url: str) -> bool:
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port), timeout=1.0).close()
    except OSError:
        return False
    return True
