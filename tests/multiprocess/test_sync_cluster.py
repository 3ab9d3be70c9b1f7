"""Applications with a SyncCluster that get Ctrl-C, call `sys.exit`, or call grains while they exit."""

import subprocess
import sys
from textwrap import dedent

from dbgrains import SyncCluster
from dbgrains.testing.redis_server import RedisServer

PROGRAM = """
import asyncio, signal, sys, threading
from dbgrains import Grain, SyncCluster, oneway

signal.signal(signal.SIGINT, signal.default_int_handler)
may_go_on = threading.Event()

def interrupt():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

class Notes(Grain):
    count = 0

    async def add(self, numbers: list[int]) -> int:
        self.count += 1
        print(numbers)
        return self.count

    @oneway
    async def add_while_leaving(self) -> None:
        while not shop._thread._closing.is_set():
            await asyncio.sleep(0.01)
        interrupt()
        while not may_go_on.is_set():
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.2)  # work for which the process has to wait
        print("added")

shop = SyncCluster("shop", kinds=[Notes])
notes = shop.grain(Notes, "a")
"""


def run(text, *, before=""):
    program = dedent(before) + PROGRAM + dedent(text)
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)


def test_exit_waits_for_interrupted_close():
    ended = run("""
        notes.add_while_leaving()
        try:
            shop.close()
        except KeyboardInterrupt:
            may_go_on.set()
    """)

    assert ended.stdout.split() == ["added"]


def test_interrupted_call_ignores_later_mutations():
    ended = run("""
        from dbgrains.concurrency.thread_call import ThreadCall
        shop.start()
        numbers = [1, 2]
        shop._thread._loop.call_soon_threadsafe(may_go_on.wait)
        result, ThreadCall.result = ThreadCall.result, lambda _: interrupt()
        try:
            notes.add(numbers)
        except KeyboardInterrupt:
            numbers.clear()
        ThreadCall.result = result
        may_go_on.set()
        notes.add([3])
    """)

    assert ended.stdout.split() == ["[3]"]


def test_calls_survive_interrupts_anywhere():
    ended = run("""
        import itertools

        def interrupt_at(step):
            steps = itertools.count()

            def trace(frame, event, argument):
                # Python looks for signals when a function begins, and when a function of C has returned.
                # It does not between `__enter__` and the body of a `with`, although it reports that call.
                if event == "c_return" and argument.__name__ == "__enter__":
                    return
                if event in ("call", "c_return") and next(steps) == step:
                    raise KeyboardInterrupt

            sys.setprofile(trace)
            try:
                notes.add([])
            except KeyboardInterrupt:
                return True
            finally:
                sys.setprofile(None)

        notes.add([])
        for step in itertools.takewhile(interrupt_at, itertools.count()):
            other = threading.Thread(target=notes.add, args=([],), daemon=True)
            other.start()
            other.join(20)
            if other.is_alive():
                print("hangs", flush=True)
                import os; os._exit(0)
        shop.close()  # an interrupted call may still print
        print("steps", step)
    """)

    *_, word, steps = ended.stdout.split()
    assert word == "steps"
    assert int(steps) > 20
    assert "Exception ignored" not in ended.stderr


def test_sys_exit_reaches_only_calling_thread():
    ended = run("""
        async def leave():
            sys.exit(3)

        notes.add([1])
        try:
            shop.run(leave())
        except SystemExit as error:
            print(error.code, notes.add([2]))
    """)

    assert ended.stdout.split() == ["[1]", "[2]", "3", "2"]


def test_late_atexit_handler_may_call_and_close():
    handler = """
        import atexit

        @atexit.register
        def last():
            with shop:
                notes.add([2])
    """
    ended = run("notes.add([1])", before=handler)

    assert ended.stdout.split() == ["[1]", "[2]"], ended.stderr


def test_call_too_late_in_exit_is_rejected():
    ended = run("notes.add([1])", before="import atexit; atexit.register(lambda: (shop.start(), notes.add([2])))")

    assert ended.stdout.split() == ["[1]"]
    assert "can't start while the process ends" in ended.stderr


def test_producer_flushes_when_joining_at_exit():
    program = dedent("""
        import atexit, sys

        @atexit.register  # before the imports, so that it runs after their handlers
        def late():
            assert is_exiting()
            shop.run(produce())

        from multiprocessing.util import is_exiting
        from dbgrains import SyncCluster

        shop = SyncCluster("shop", redis=sys.argv[1], client=True)

        async def produce():
            producer = shop.cluster.batching_producer("numbers")
            for number in range(3000):
                await producer.produce_wait(number)
    """)
    got = []

    async def note(context):
        got.append(context.message)

    with RedisServer() as redis, SyncCluster("shop", redis=redis.url) as shop:
        shop.run(shop.cluster.subscribe("numbers", note, timeout=30))
        ended = subprocess.run([sys.executable, "-c", program, redis.url], capture_output=True, text=True, timeout=60)
        shop.run(shop.cluster.publisher().publish("numbers", -1, wait_for="delivered"))

    assert got == [*range(3000), -1], ended.stderr


def test_gevent_threads_are_rejected():
    ended = run(
        """
        from dbgrains import ConfigError
        try:
            notes.add([1])
        except ConfigError as error:
            print(error)
        """,
        before="from gevent import monkey; monkey.patch_all()\n",
    )

    assert "needs a real thread" in ended.stdout


def test_uwsgi_without_threads_is_rejected():
    ended = run("""
        from types import SimpleNamespace
        from dbgrains import ConfigError
        sys.modules["uwsgi"] = uwsgi = SimpleNamespace(has_threads=0)
        try:
            notes.add([1])
        except ConfigError as error:
            print(error)
        uwsgi.has_threads = 1
        notes.add([2])
    """)

    assert ended.stdout.splitlines() == [
        "SyncCluster 'shop' needs a real thread, and this uWSGI stops all threads between requests; "
        "start it with --enable-threads",
        "[2]",
    ]
