"""Which jobs a job key merges, on each database."""

import asyncio
from dataclasses import dataclass, field

import pytest

from dbgrains import Grain, GrainError, NonRetryableError, State, StateMap, group_commit, reentrant, transaction
from dbgrains.jobs.queue.job_entries import find_job, parse_job_id
from dbgrains.state.session import StateSession
from tests.conformance.support.databases import DATABASES, member_on, server_of
from tests.support.waiting import until

LATER_S = 3600


@dataclass
class Work:
    """What the jobs have done. Each waits at `gate` after it has started."""

    started: list[str] = field(default_factory=list)
    gate: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(0))
    errors: list[Exception] = field(default_factory=list)
    running: int = 0
    has_overlapped: bool = False

    async def run(self, name: str) -> None:
        self.started.append(name)
        self.has_overlapped |= self.running > 0
        self.running += 1
        await self.gate.acquire()
        self.running -= 1
        if self.errors:
            raise self.errors.pop()

    async def wait_for(self, count: int) -> None:
        await until(lambda: len(self.started) >= count, 30)


class Search(Grain, transactional=True):
    indexed = State(list[str], default=[])

    def __init__(self, work: Work) -> None:
        self.work = work

    async def index(self, text: str) -> None:
        await self.work.run(text)
        self.indexed.value.append(text)

    @reentrant
    async def index_concurrently(self, text: str) -> None:
        await self.work.run(text)

    async def read(self) -> list[str]:
        return self.indexed.value


class Article(Grain, transactional=True):
    text = State(str, default="")
    notes = StateMap(str, str)

    def __init__(self, work: Work) -> None:
        self.work = work

    async def request(self, text: str, method: str = "index", delay_s: float = 0) -> str:
        search = self.context.grain(Search, "main")
        return await self.outbox.options(key="k").call_later(delay_s, getattr(search, method), text)

    @reentrant
    async def request_outside_transaction(self, text: str, method: str = "index", delay_s: float = 0) -> str:
        search = self.context.grain(Search, "main")
        return await self.outbox.options(key="k").call_later(delay_s, getattr(search, method), text)

    async def edit(self, text: str, method: str = "index") -> str:
        job = await self.request(text, method)
        self.text.value = text
        return job

    @group_commit
    async def edit_in_group(self, text: str) -> str:
        return await self.edit(text)

    async def annotate(self, text: str) -> str:
        await self.notes.put("note", text)
        return await self.request(text)

    async def delete(self, text: str) -> str:
        job = await self.request(text)
        await self.forget()
        return job

    @transaction(across=True)
    async def edit_other(self, other: Article, text: str) -> str:
        await other.set_text(text)
        return await self.request(text)

    @transaction(across=True)
    async def edit_through(self, other: Article, text: str) -> str:
        return await other.edit(text)

    async def set_text(self, text: str) -> None:
        self.text.value = text

    async def edit_and_fail(self, text: str) -> str:
        await self.edit(text)
        raise GrainError("too long", code="invalid")

    async def edit_until_job_ends(self, text: str) -> str:
        job = await self.edit(text)
        self.work.gate.release()
        await ended(self.outbox, job)
        return job

    async def cancel(self, job: str) -> bool:
        return await self.outbox.cancel(job)

    async def request_both(self) -> list[str]:
        return [await self.request("", method, LATER_S) for method in ("index", "index_concurrently") * 2]

    async def start_chain(self) -> str:
        return await self.outbox.options(key="k").call(self.first)

    async def first(self) -> None:
        for method in (self.second, self.third, self.second, self.third):
            await self.outbox.options(key="k").call(method)

    async def second(self) -> None:
        await self.work.run("second")

    async def third(self) -> None:
        await self.work.run("third")


async def ended(outbox, job):
    async def has_ended():
        return await outbox.status(job) is None

    await until(has_ended, 30)


@pytest.fixture(params=DATABASES)
def server(request):
    return server_of(request)


@pytest.fixture
def work():
    return Work()


@pytest.fixture
async def cluster(server, work):
    async with member_on(server, [Article.kind(lambda: Article(work)), Search.kind(lambda: Search(work))]) as cluster:
        yield cluster
        for _ in range(work.running):
            work.gate.release()


@pytest.fixture
def article(cluster):
    return cluster.grain(Article, "tea")


@pytest.fixture
def finish(cluster, work):
    async def finish(job):
        """Let the job run to its end, and return all that has started."""
        for _ in range(10):
            work.gate.release()
        await ended(cluster.outbox, job)
        assert not await cluster.reminders.store.of_grain(parse_job_id(job).grain)
        return work.started

    return finish


class TestOtherMethod:
    @pytest.fixture(params=["request", "request_outside_transaction", "cluster"])
    def store(self, request, cluster, article):
        def store(method, delay_s=LATER_S):
            if request.param != "cluster":
                return getattr(article, request.param)(method, method, delay_s)
            target = getattr(cluster.grain(Search, "main"), method)
            return cluster.outbox.options(key="k").call_later(delay_s, target, method)

        return store

    async def test_each_method_has_its_own_job(self, cluster, store):
        first, second = await store("index"), await store("index_concurrently")

        assert first != second
        assert [await store("index"), await store("index_concurrently")] == [first, second]
        assert await cluster.outbox.cancel(first)
        assert [await cluster.outbox.status(job) for job in (first, second)] == [None, "pending"]
        assert await store("index_concurrently") == second
        assert await store("index") not in (first, second)
        assert await cluster.outbox.cancel(second)

    async def test_the_second_method_runs_and_frees_its_key(self, cluster, store, work):
        waiting = await store("index")

        for _ in range(2):
            work.gate.release()
            await ended(cluster.outbox, await store("index_concurrently", 0))

        assert work.started == ["index_concurrently"] * 2
        assert await cluster.outbox.status(waiting) == "pending"

    async def test_one_transaction_stores_both(self, cluster, article):
        jobs = await article.request_both()

        assert jobs[0] != jobs[1]
        assert jobs[:2] == jobs[2:]
        assert [await cluster.outbox.status(job) for job in jobs[:2]] == ["pending"] * 2

    async def test_a_successor_does_not_swallow_another_method(self, article, work):
        for _ in range(2):
            work.gate.release()

        await article.start_chain()
        await work.wait_for(2)

        assert sorted(work.started) == ["second", "third"]


class TestRerun:
    @pytest.mark.parametrize("method", ["edit", "edit_in_group", "annotate", "delete", "edit_other", "edit_through"])
    async def test_a_change_during_an_attempt_runs_the_job_once_more(self, cluster, article, work, finish, method):
        job, other = await article.edit("draft"), cluster.grain(Article, "other")
        await work.wait_for(1)

        def change(text):
            if method == "edit_other":
                return article.edit_other(other, text)
            return other.edit_through(article, text) if method == "edit_through" else getattr(article, method)(text)

        assert await asyncio.gather(*(change("final") for _ in range(3))) == [job] * 3
        assert await finish(job) == ["draft", "final"]
        assert await cluster.grain(Search, "main").read() == ["draft", "final"]

    async def test_reruns_follow_each_other_under_one_id(self, cluster, article, work, finish):
        job = await article.edit("1", "index_concurrently")

        for number in (2, 3):
            await work.wait_for(number - 1)
            assert await article.edit(str(number), "index_concurrently") == job
            assert await article.request_outside_transaction("merged", "index_concurrently") == job
            assert await cluster.outbox.status(job) == "pending"
            work.gate.release()

        assert await finish(job) == ["1", "2", "3"]
        assert not work.has_overlapped

    async def test_other_duplicates_are_merged(self, article, work, finish):
        job = await article.edit("draft")
        await work.wait_for(1)

        assert await article.request("changes nothing") == job
        assert await article.edit("draft") == job
        assert await article.request_outside_transaction("no transaction") == job
        with pytest.raises(GrainError, match="too long"):
            await article.edit_and_fail("rolled back")

        assert await finish(job) == ["draft"]

    async def test_a_job_that_waits_for_its_grain_is_merged(self, cluster, article, work, finish):
        busy = asyncio.ensure_future(cluster.grain(Search, "main").index("busy"))
        await work.wait_for(1)

        jobs = [await article.edit(str(number)) for number in range(20)]

        assert set(jobs) == {jobs[0]}
        assert await finish(jobs[0]) == ["busy", "0"]
        await busy

    @pytest.mark.parametrize("error", [ValueError("down"), NonRetryableError("invalid")])
    async def test_the_rerun_follows_an_attempt_that_fails(self, article, work, finish, error):
        job = await article.edit("draft")
        await work.wait_for(1)
        work.errors.append(error)

        await article.edit("final")

        assert await finish(job) == ["draft", "final"]

    async def test_the_attempt_may_end_before_the_commit(self, article, work, finish):
        job = await article.edit("draft")
        await work.wait_for(1)

        assert await article.edit_until_job_ends("final") == job

        assert await finish(job) == ["draft", "final"]

    async def test_the_attempt_may_start_during_the_write(self, cluster, article, work, finish, monkeypatch):
        busy = asyncio.ensure_future(cluster.grain(Search, "main").index("busy"))
        await work.wait_for(1)
        job, send = await article.edit("draft"), StateSession._send

        async def send_when_started(session, changes):
            if session.context.kind == "article":
                work.gate.release()
                await work.wait_for(2)
            await send(session, changes)

        async def is_replaced():
            return not await find_job(cluster.reminders.store, parse_job_id(job))

        with monkeypatch.context() as patch:
            patch.setattr(StateSession, "_send", send_when_started)
            await article.edit("final")
        await until(is_replaced, 30)

        assert await finish(job) == ["busy", "draft", "final"]
        await busy

    async def test_a_failed_rerun_is_found_by_its_id(self, cluster, article, work):
        async def has_failed():
            return await cluster.outbox.status(job) == "failed"

        job = await article.edit("draft")
        await work.wait_for(1)
        await article.edit("final")
        work.gate.release()
        await work.wait_for(2)
        work.errors.append(NonRetryableError("invalid"))
        work.gate.release()
        await until(has_failed, 30)

        assert await article.request("next", "index", LATER_S) != job
        assert await has_failed()

    @pytest.mark.parametrize("in_transaction", [False, True])
    async def test_cancel_removes_the_rerun(self, cluster, article, work, finish, in_transaction):
        job = await article.edit("draft")
        await work.wait_for(1)
        await article.edit("final")

        assert await (article if in_transaction else cluster.outbox).cancel(job)

        assert await finish(job) == ["draft"]
