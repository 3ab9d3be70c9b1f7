"""A failed start raises a short error, and logs the rest."""

import logging
import socket

import pytest

from dbgrains import Cluster, DbgrainsError, RemoteConfig


async def test_failed_start_logs_its_full_traceback(caplog):
    caplog.set_level(logging.DEBUG, "dbgrains")

    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(DbgrainsError, match="cannot bind") as raised:
        await Cluster("shop", remote=RemoteConfig(port=taken.getsockname()[1])).start_member()

    [record] = [one for one in caplog.records if "start failed" in one.getMessage()]
    assert record.levelno == logging.DEBUG
    assert "join.py" in caplog.text
    assert "join.py" not in {entry.path.name for entry in raised.traceback}
