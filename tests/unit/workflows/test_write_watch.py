"""A synchronous write between steps is reported with its line, except on a production member."""

import cProfile
import csv
import io
import linecache
import logging
import os
import pstats
import runpy
import socket
import sqlite3
import ssl
import sys
from contextlib import closing, suppress

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, workflow
from dbgrains.testing import cluster_of
from dbgrains.testing.redis_server import EmbeddedRedis
from dbgrains.workflows.replay import write_watch


def order_with(action):
    class Order(Grain):
        @workflow
        async def place(self) -> None:
            action()

    return Order


async def reported_lines(action, **options):
    order = order_with(action)
    async with Cluster("shop", kinds=[order], **options) as cluster:
        with capture_logs() as lines:
            for identity in ("17", "18"):
                await cluster.grain(order, identity).place()
    places = [one["line"].rpartition(":") for one in lines if "outside a step" in one["event"]]
    return [linecache.getline(file, int(number)).strip() for file, _, number in places]


def send(_):
    one, other = socket.socketpair()
    with one, other:
        one.sendall(b"charge")


def send_with_tls(_):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="localhost").write(b"charge")


def write_text(path):
    path.write_text("charge")


def write_csv(path):
    with path.open("a") as file:
        csv.writer(file).writerow(["charge"])


def write_descriptor(path):
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    os.write(descriptor, b"charge")
    os.close(descriptor)


def commit(path):
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE IF NOT EXISTS charges (cents)")
        database.commit()


@pytest.mark.parametrize("write", [send, send_with_tls, write_text, write_csv, write_descriptor, commit])
async def test_write_is_reported_once(write, tmp_path):
    assert await reported_lines(lambda: write(tmp_path / "charges")) == ["action()"]
    assert sys.getprofile() is None


async def test_reads_imports_and_logging_are_not_reported(tmp_path):
    module = tmp_path / "module.py"
    module.write_text("import pathlib; pathlib.Path(__file__).with_suffix('.cache').write_text('cached')")

    def harmless():
        module.read_text()
        runpy.run_path(str(module))
        with closing(logging.FileHandler(tmp_path / "log")) as handler:
            handler.handle(logging.makeLogRecord({"msg": "placed"}))
        workflow.log.warning("placed")
        sys.stdout.write("placed")
        with io.TextIOWrapper(io.BytesIO()) as text:
            text.write("letter")

    assert await reported_lines(harmless) == []


async def test_production_member_installs_no_profiler():
    profilers = []

    async with EmbeddedRedis(skip_quarantine=True) as redis:
        await reported_lines(lambda: profilers.append(sys.getprofile()), redis=redis.url)

    assert profilers == [None, None]


async def test_only_development_watches_every_input(monkeypatch):
    monkeypatch.setattr(write_watch, "INPUTS_MAX", 1)
    watched = []
    order = order_with(lambda: watched.append(sys.getprofile() is not None))

    async with Cluster("shop", kinds=[order]) as in_memory, cluster_of(1, kinds=[order]) as fixture:
        for cluster in (in_memory, in_memory, fixture.members[0], fixture.members[0]):
            await cluster.grain(order, str(len(watched))).place()

    assert watched == [True, False, True, True]


async def test_long_computation_ends_watch(monkeypatch):
    monkeypatch.setattr(write_watch, "EVENTS_MAX", 10_000)
    profilers = []

    await reported_lines(lambda: profilers.extend(sys.getprofile() for _ in range(10_000)))

    assert profilers[0] is not None
    assert profilers[-1] is None


async def test_profiler_keeps_running():
    def price(): ...

    with cProfile.Profile() as profile:
        await reported_lines(price)

    assert pstats.Stats(profile).get_stats_profile().func_profiles["price"].ncalls == "2"


async def test_tracer_keeps_running():
    traced, previous = [], sys.gettrace()

    sys.settrace(lambda frame, *_: traced.append(frame.f_code))
    try:
        assert await reported_lines(lambda: send(None)) == ["action()"]
    finally:
        sys.settrace(previous)

    assert traced.count(send.__code__) == 2
