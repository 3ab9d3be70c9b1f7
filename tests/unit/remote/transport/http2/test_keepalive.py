"""When a silent peer is pinged, and when it is declared unreachable."""

import socket

import pytest

from dbgrains.config import LeaseConfig, RemoteConfig
from dbgrains.remote.transport.http2.keepalive import Keepalive, KeepaliveStep, acknowledges
from tests.support.waiting import until

LETTERS = {KeepaliveStep.WAIT: ".", KeepaliveStep.PING: "p", KeepaliveStep.DISCONNECT: "x"}


def steps(keepalive: Keepalive, signs: str, *, is_host_there: bool = False) -> str:
    """Return the action after each tick: `.` none, `p` ping, `x` time out. In `signs`, `!` is a sign of life."""
    return "".join(LETTERS[keepalive.tick(sign == "!", lambda silent_s: is_host_there)] for sign in signs)


@pytest.mark.parametrize(
    ("signs", "expected"),
    [("        ", "...p...x"), ("!!!!!!!!", "........"), ("    !   ", "...p...."), ("  !    !   ", "......p....")],
)
def test_silent_peer_is_pinged_then_dropped(signs: str, expected: str):
    assert steps(Keepalive(1.5, 1.5, 4.5), signs) == expected


@pytest.mark.parametrize("now", [2.9, 2.999, 3.0, 3.1])
def test_early_and_late_timers_share_tick(now: float):
    assert Keepalive(1.5, 1.5, 4.5).next_tick_at(now) == 3.375


@pytest.mark.parametrize(
    ("standstill_s", "expected"),
    [(4.5, "...p...p...x"), (3.0, "...p...x"), (3.2, "...p...px"), (0.1, "...p...x")],
)
def test_frozen_process_gets_configured_grace(standstill_s: float, expected: str):
    assert steps(Keepalive(1.5, 1.5, standstill_s), " " * len(expected), is_host_there=True) == expected


@pytest.mark.parametrize(
    ("settings", "lease", "expected_s"),
    [
        (RemoteConfig(), LeaseConfig.fast(), 3.0),
        (RemoteConfig(), LeaseConfig(), 4.5),
        (RemoteConfig(), LeaseConfig.failover(), 4.5),
        (RemoteConfig(keepalive_timeout_s=10.0), LeaseConfig(), 5.0),
        (RemoteConfig(standstill_timeout_s=20.0), LeaseConfig.fast(), 20.0),
    ],
)
def test_grace_is_capped_by_lease(settings: RemoteConfig, lease: LeaseConfig, expected_s: float):
    assert settings.for_lease(lease.ttl_s).standstill_s == expected_s


async def test_kernel_acks_unread_data():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as connected:
        connected.sendall(b"read by nobody")

        await until(lambda: not acknowledges(connected, silent_s=0.2))

        assert acknowledges(connected, silent_s=60.0)
    assert not acknowledges(connected, silent_s=60.0)


@pytest.mark.parametrize(("interval_s", "timeout_s"), [(1.5, 1.5), (0.2, 0.2), (60.0, 20.0), (1.5, 20.0), (10.0, 0.1)])
def test_vanished_peer_is_dropped_after_timeout(interval_s: float, timeout_s: float):
    keepalive = Keepalive(interval_s, timeout_s, 1.0)

    done = steps(keepalive, " " * 1_000)
    asked_s, given_up_s = (keepalive.tick_s * (done.index(step) + 1) for step in "px")

    assert asked_s == pytest.approx(interval_s)
    assert timeout_s <= given_up_s - asked_s < timeout_s + keepalive.tick_s + 1e-9
