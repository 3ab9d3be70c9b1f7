"""The scheduler against simple models: of whose turn it is, and of what may be in flight."""

import random
from collections import Counter

import pytest

from dbgrains.jobs.queue.gates import FEW
from dbgrains.jobs.queue.rotation import URGENT_TURNS
from dbgrains.jobs.queue.scheduler import Scheduler
from dbgrains.jobs.queue.tickets import Flow, Gate, Limits, Ticket
from dbgrains.model.identity import ClusterIdentity

UNLIMITED = Limits(10**6, 10**6, 10**6)


def ticket_for(flow, number, limits=UNLIMITED, gate=None):
    return Ticket((flow.sender, str(number)), 1, number, flow, limits, None, gate)


def flow_of(receiver="r", *, kind="k", sender="", group="", is_urgent=False, is_queued=False):
    return Flow("jobs", ClusterIdentity(kind, str(receiver)), str(sender), group, is_urgent, is_queued)


def random_flow(draw):
    return flow_of(
        draw.randrange(4),
        kind=draw.choice("kl"),
        sender=draw.randrange(4),
        group=draw.choice(["", "", "a", "b"]),
        is_urgent=draw.random() < 0.2,
    )


def scheduler_with(pace=10**9, hosts=None):
    gate = Gate(pace)
    return Scheduler(gate, lambda receiver: (hosts or {}).get(receiver.identity), timeout_s=300), gate


class Turns:
    """Nested dicts, in the order of their turns. A leaf is a list of tickets."""

    def __init__(self):
        self.tree, self.urgent_turns = {}, 0

    def add(self, ticket):
        flow, node = ticket.flow, self.tree
        for key in (flow.is_urgent, flow.receiver.kind, flow.group, flow.sender):
            node = node.setdefault(key, {})
        node.setdefault(flow, []).append(ticket)

    def take(self, node=None):
        node = self.tree if node is None else node
        if isinstance(node, list):
            return node.pop(0)
        key = next(iter(node))
        ticket = self.take(node[key])
        if node is self.tree:
            self.urgent_turns = self.urgent_turns + 1 if key and node[key] else 0
            if self.urgent_turns % URGENT_TURNS:
                return ticket
        if rest := node.pop(key):
            node[key] = rest
        return ticket


@pytest.mark.parametrize("number", range(8))
def test_turns_equal_those_of_nested_round_robin(seed, number):
    draw, model = random.Random(f"{seed} {number}"), Turns()
    scheduler, pace = scheduler_with(0)
    for step in range(400):
        if draw.random() < 0.7:
            ticket = ticket_for(random_flow(draw), step)
            scheduler.add(ticket)
            model.add(ticket)
        else:
            pace.permits = count = draw.randrange(5)
            assert scheduler.take(0) == [model.take() for _ in range(count) if model.tree]


LIMITS = Limits(kind_max=24, sender_max=6, receiver_max=3)


def has_capacity(ticket, in_flight, hosts):
    """The rules, by counting the calls in flight."""

    def calls(depth):
        def path(flow):
            host = hosts.get(flow.receiver.identity)
            return ((host, flow.is_urgent, flow.receiver.kind), flow.group, flow.sender, flow)[:depth]

        return sum(path(other.flow) == path(ticket.flow) for other in in_flight)

    flow = ticket.flow
    kind, group, sender, line = map(calls, (1, 2, 3, 4))
    at_receiver = sum(
        (other.flow.receiver, other.flow.is_urgent) == (flow.receiver, flow.is_urgent) for other in in_flight
    )
    return (
        at_receiver < ticket.limits.receiver_max
        and kind < LIMITS.kind_max
        and (kind < LIMITS.kind_max * 3 / 4 or group < FEW)
        and (group < LIMITS.kind_max / 2 or sender < FEW)
        and sender < LIMITS.sender_max
        and (sender < LIMITS.sender_max / 2 or not line)
    )


@pytest.mark.parametrize("number", [0, 1, *(pytest.param(more, marks=pytest.mark.thorough) for more in range(2, 30))])
def test_limits_hold_and_no_slot_stays_unused(seed, number):
    draw = random.Random(f"{seed} {number}")
    slow_host, rate = Gate(), Gate()
    hosts = dict.fromkeys(["0", "1", "2"], slow_host)
    scheduler, _ = scheduler_with(hosts=hosts)
    waiting, in_flight = {}, []
    for step in range(500):
        choice = draw.random()
        if choice < 0.55:
            group = draw.choice(["", "", "", "a"])
            flow = flow_of(draw.randrange(16), sender=draw.randrange(6), group=group, is_urgent=draw.random() < 0.1)
            ticket = ticket_for(flow, step, LIMITS, rate if group and draw.random() < 0.5 else None)
            scheduler.add(ticket)
            waiting.setdefault(flow, []).append(ticket)
        elif choice < 0.8 and in_flight:
            scheduler.release(ticket := in_flight.pop(draw.randrange(len(in_flight))), 0)
            if draw.random() < 0.1:  # it has timed out in a mailbox
                scheduler.add(ticket)
                waiting[ticket.flow] = sorted([ticket, *waiting[ticket.flow]], key=lambda one: one.at_us)
        elif choice < 0.85 and (line := draw.choice([[], *waiting.values()])):
            scheduler.drop([line.pop(draw.randrange(len(line)))], 0)
        else:
            slow_host.permits += draw.randrange(8)
            rate.permits = draw.randrange(3)
            scheduler.wake(rate)

        for ticket in scheduler.take(0):
            assert ticket is waiting[ticket.flow].pop(0)
            assert has_capacity(ticket, in_flight, hosts)
            in_flight.append(ticket)
        assert slow_host.permits >= 0 <= rate.permits
        assert scheduler.waiting == sum(map(len, waiting.values()))
        if slow_host.permits:  # otherwise one of its lines may have reserved a permit of `rate`
            heads = [line[0] for line in waiting.values() if line and (not line[0].flow.group or rate.permits)]
            assert not [ticket for ticket in heads if has_capacity(ticket, in_flight, hosts)]

    slow_host.permits = rate.permits = 10**6
    scheduler.wake(rate)
    while in_flight := in_flight + scheduler.take(0):
        scheduler.release(in_flight.pop(), 0)
    assert not scheduler._permits_at
    assert (scheduler.waiting, scheduler._lines, scheduler._slots, scheduler._mailboxes) == (0, {}, {}, {})


def served_one_at_a_time(scheduler, count):
    served = []
    for _ in range(count):
        [ticket] = scheduler.take(0)
        served.append(ticket.flow)
        scheduler.release(ticket, 0)
    return served


def test_groups_take_turns_at_a_receiver_however_many_senders_they_have():
    scheduler, _ = scheduler_with()
    one_at_a_time = Limits(10**6, 10**6, 1)
    for number in range(300):
        scheduler.add(ticket_for(flow_of(sender=number, group="many"), number, one_at_a_time))
    for number in range(300, 320):
        scheduler.add(ticket_for(flow_of(sender="one", group="few"), number, one_at_a_time))

    assert Counter(flow.group for flow in served_one_at_a_time(scheduler, 40)) == {"many": 20, "few": 20}


def test_line_that_needs_an_empty_mailbox_is_not_starved():
    scheduler, _ = scheduler_with()
    for number in range(100):
        scheduler.add(ticket_for(flow_of(sender="busy"), number, Limits(10**6, 10**6, 4)))
    in_flight = scheduler.take(0)
    scheduler.add(alone := ticket_for(flow_of(sender="limited"), 100, Limits(10**6, 10**6, 1)))

    for _ in range(10):
        scheduler.release(in_flight.pop(0), 0)
        in_flight += scheduler.take(0)
        if alone in in_flight:
            break
    assert in_flight[0] is alone


class Permits(Gate):
    returned = 0

    def on_release(self, ticket):
        self.returned += 1


def test_group_that_misses_a_full_kind_keeps_one_permit_until_its_turn_or_its_cancellation():
    scheduler, _ = scheduler_with()
    gate, one_slot = Permits(), Limits(1, 10**6, 10**6)
    limited = [ticket_for(flow_of(number, group="limited"), number, one_slot, gate) for number in range(3)]
    for ticket in limited:
        scheduler.add(ticket)
    for number in range(10):
        scheduler.add(ticket_for(flow_of("other"), number, one_slot))

    def unused_after_a_late_grant(count):
        gate.permits = count
        scheduler.wake(gate)
        assert not scheduler.take(0)
        unused, gate.permits = gate.permits, 0
        return unused

    [running] = scheduler.take(0)
    assert unused_after_a_late_grant(3) == 3
    while gate.parked is None or gate.parked.size < 3:
        scheduler.release(running, 0)
        [running] = scheduler.take(0)
    assert unused_after_a_late_grant(3) == 2

    scheduler.drop(limited, 0)
    assert gate.returned == 1


def test_later_calls_in_a_mailbox_time_out_first():
    scheduler, _ = scheduler_with()
    flow, taken = flow_of(is_queued=True), []
    for number in range(5):
        scheduler.add(ticket_for(flow, number))
        taken += scheduler.take(number * 60)

    assert [round(ticket.deadline, 2) for ticket in taken] == [300, 299.93, 299.85]
    for ticket in taken:
        scheduler.release(ticket, 290)
    assert [round(ticket.deadline, 2) for ticket in scheduler.take(290)] == [590, 589.93]


@pytest.mark.parametrize(("duration_s", "windows"), [(0.001, {64}), (0.1, range(5, 12)), (2, {2})])
def test_window_follows_the_speed_of_its_receiver(duration_s, windows):
    scheduler, _ = scheduler_with()
    for number in range(500):
        scheduler.add(ticket_for(flow_of(), number, Limits(10**6, 10**6, 64, adapts=True)))
    in_flight = []
    for number in range(200):
        in_flight += scheduler.take(number * duration_s)
        scheduler.release(in_flight.pop(0), (number + 1) * duration_s)

    assert len(in_flight) + 1 in windows
