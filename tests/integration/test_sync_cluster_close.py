"""A SyncCluster is closed while another thread starts it."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait

import pytest

from dbgrains import Grain, SyncCluster


class Idle(Grain):
    async def ping(self) -> None:
        """Do nothing."""


def test_close_waits_for_starting_thread(monkeypatch: pytest.MonkeyPatch):
    cluster, start = SyncCluster("early", kinds=[Idle]), threading.Thread.start
    closing: list[Future[None]] = []
    with ThreadPoolExecutor(1) as pool:

        def close_before(thread: threading.Thread) -> None:
            if thread.name == "cluster early":
                closing.append(pool.submit(cluster.close))
                wait(closing, timeout=0.1)
            start(thread)

        monkeypatch.setattr(threading.Thread, "start", close_before)
        cluster.start()

        closing[0].result()
