"""The thread pool of synchronous steps."""

import sys
import threading

from dbgrains.concurrency.daemon_threads import DaemonThreads


def test_concurrency_is_limited():
    pool, barrier = DaemonThreads(3, "test"), threading.Barrier(3, timeout=30)

    def meet():
        barrier.wait()
        return threading.current_thread()

    results = [pool.submit(meet) for _ in range(12)]

    assert len({result.result(30) for result in results}) == 3


def test_cancelled_queued_call_does_not_run():
    pool, release, ran = DaemonThreads(1, "test"), threading.Event(), threading.Event()
    pool.submit(release.wait)

    pool.submit(ran.set).cancel()
    release.set()

    assert pool.submit(ran.is_set).result(30) is False


def test_thread_survives_any_exception():
    pool = DaemonThreads(1, "test")

    assert isinstance(pool.submit(sys.exit).exception(30), SystemExit)
    assert pool.submit(lambda: 7).result(30) == 7
