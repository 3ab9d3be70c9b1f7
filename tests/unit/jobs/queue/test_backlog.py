"""A queue with more due entries than tickets loses none, keeps their order, and finds what is behind stuck ones."""

import random
from collections import defaultdict

import pytest

from dbgrains.jobs.queue import backlog
from dbgrains.jobs.queue.backlog import Backlog
from dbgrains.jobs.queue.memory import ReminderTable
from dbgrains.jobs.queue.scheduler import Scheduler
from dbgrains.jobs.queue.store import Place
from dbgrains.jobs.queue.tickets import Flow, Gate, Limits, Ticket
from dbgrains.model.identity import ClusterIdentity

PAGE = 16
TICKETS_MAX = 200
KIND_RATION = 256


@pytest.fixture(autouse=True)
def _small_rations(monkeypatch):
    small = {"TICKETS_MAX": TICKETS_MAX, "KIND_RATION": KIND_RATION, "CROWDED": 192, "PAGE_MAX": PAGE}
    for name, value in (small | {"RATIONS": ((128, 16, 8), (32, 8, 4))}).items():
        monkeypatch.setattr(backlog, name, value)


class Queue:
    """Reads and starts as a queue does, but step by step. The calls of `stuck` receivers never end."""

    def __init__(self, stuck=()):
        self.table, self.now_us, self.flows, self.stuck = ReminderTable(), 1, {}, set(stuck)
        self.pace = Gate()
        self.scheduler = Scheduler(self.pace, lambda receiver: None, timeout_s=300)
        self.backlog = Backlog(self.scheduler, lambda *key: key, lambda: 0.0, lambda: None)
        self.in_flight, self.started = {}, defaultdict(list)
        self.rows = self.tickets_max = 0

    def store(self, sender, receiver, *, kind="k", group="", step_us=1):
        self.now_us += step_us
        key = f"s/{sender}", f"{len(self.flows):06}"
        self.flows[key] = Flow("jobs", ClusterIdentity(kind, str(receiver)), key[0], group)
        self.table.set(self.now_us, key, "", "", due_us=None, delay_us=0, keep=False)
        return self.flows[key]

    def read(self, place, count=PAGE):
        self.now_us += 1
        page = self.table.due(self.now_us, 0, place, count)
        self.rows += len(page.due)
        self.backlog.add_page(place, page, self.ticket_for)
        self.tickets_max = max(self.tickets_max, len(self.backlog.tickets))
        self.now_us += 1
        return page

    def ticket_for(self, at_us, entry):
        key = entry.grain, entry.name
        limits = Limits(10**6, 10**6, 2)
        return None if key in self.in_flight else Ticket(key, entry.version, at_us, self.flows[key], limits, None)

    def step(self, starts=8):
        """Returns False if nothing has happened."""
        has_read = bool(self.read(self.backlog.place).due)
        if (gap := self.backlog.next_gap()) is not None:
            self.read(*gap)
        self.pace.permits = starts
        for ticket in (taken := self.scheduler.take(0)):
            self.backlog.remove(ticket)
            self.in_flight[ticket.key] = ticket
            self.started[ticket.flow].append(ticket.key)
        for ticket in taken:
            if ticket.flow.receiver.identity not in self.stuck:
                self.table.cancel(*ticket.key)
                self.scheduler.release(self.in_flight.pop(ticket.key), 0)
        return bool(has_read or gap or taken)

    def run(self):
        while self.step():
            pass

    def check_all_started_in_order(self):
        stored = defaultdict(list)
        for key, flow in self.flows.items():
            stored[flow].append(key)
        for flow, keys in stored.items():
            started = self.started[flow]
            assert started == (keys[: len(started)] if flow.receiver.identity in self.stuck else keys)


@pytest.mark.parametrize(
    "number", [0, 1, 2, *(pytest.param(more, marks=pytest.mark.thorough) for more in range(3, 40))]
)
def test_random_backlog_starts_whole_and_in_order(seed, number):
    draw = random.Random(f"{seed} {number}")
    senders, receivers = draw.choice([1, 3, 30, 2000]), draw.choice([2, 5, 40, 2000])
    queue, step_us = Queue(stuck=["0"]), draw.choice([0, 1])
    for _ in range(6):
        for _ in range(draw.randrange(500)):
            sender, receiver = draw.randrange(senders), draw.randrange(receivers)
            queue.store(sender, receiver, kind=draw.choice("kkkl"), group=draw.choice(["", "", "a"]), step_us=step_us)
        for _ in range(draw.randrange(60)):
            queue.step(draw.choice([0, 0, 8]))
        if draw.random() < 0.2:
            queue.backlog.clear()
        elif draw.random() < 0.5:  # a periodic recheck
            place = Place()
            while queue.backlog.has_passed(place) and (page := queue.read(place)).is_full:
                place = page.end
    queue.run()

    queue.check_all_started_in_order()
    assert queue.tickets_max <= 2 * KIND_RATION + PAGE


@pytest.mark.parametrize(
    "stuck_job",
    [lambda n: ("one", 0), lambda n: ("one", n % 8), lambda n: (n, 0), lambda n: (n % 6, n % 7)],
    ids=["one line", "several receivers", "many senders", "several senders and receivers"],
)
def test_job_behind_stuck_ones_starts(stuck_job):
    queue = Queue(stuck=map(str, range(8)))
    for number in range(3000):
        queue.store(*stuck_job(number))
    behind = [queue.store("one", "healthy"), queue.store("other", "healthy"), queue.store("one", "x", kind="other")]
    queue.run()

    assert all(queue.started[flow] for flow in behind)
    assert queue.tickets_max <= KIND_RATION


@pytest.mark.parametrize("job", [lambda n: ("one", 0), lambda n: ("one", n), lambda n: (n, n % 20)])
@pytest.mark.parametrize("step_us", [0, 1])
def test_gaps_cost_about_one_more_read(job, step_us):
    queue = Queue()
    for number in range(3000):
        queue.store(*job(number), step_us=step_us)
    while queue.read(queue.backlog.place).is_full:
        pass
    queue.run()

    queue.check_all_started_in_order()
    assert queue.backlog.is_empty
    assert queue.rows < 2.5 * 3000
