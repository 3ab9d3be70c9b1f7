"""Activation, failed activation, deactivation and reactivation."""

import asyncio
from contextlib import suppress

import pytest

from dbgrains import (
    ActivationFailedError,
    ActorFailedError,
    ClusterKind,
    Context,
    FencedError,
    IdentityRefusedError,
    Outcome,
    OverloadedError,
    Props,
    RequestError,
    RequestTimeoutError,
    StorageUnavailableError,
)
from dbgrains.actor.process import ReplyTo
from dbgrains.interfaces.plugins import Admission, Granted, Later
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.model.identity import ClusterIdentity
from dbgrains.testing.cluster_fixture import Parts, cluster_of
from tests.integration.support.actor_grains import MESSAGES, Ask, Diary, Leave, Say, Self, Wait, kinds
from tests.integration.support.clusters import LAYOUTS, AloneSite, caller_in, fixture_in
from tests.support.waiting import until


@pytest.fixture
def diary() -> Diary:
    return Diary()


@pytest.mark.parametrize("layout", LAYOUTS)
class TestInEveryWorld:
    async def test_started_turn_precedes_requests(self, layout, diary):
        async def slowly(context) -> None:
            await diary.door.wait()

        diary.on_started = slowly
        async with caller_in(layout, diary) as caller:
            requests = [asyncio.create_task(caller.request("1", "slow", Say(str(n)))) for n in range(20)]
            await until(lambda: diary.of("1") == ["started"])
            diary.door.set()
            await asyncio.gather(*requests)

            assert diary.of("1") == ["started", *map(str, range(20))]

    async def test_failed_start_fails_waiters_and_backs_off(self, layout, diary):
        async def fail(context) -> None:
            raise RuntimeError("no database")

        diary.on_started = fail
        async with caller_in(layout, diary) as caller:
            answers = await asyncio.gather(
                *(caller.request("1", "slow", Say("a")) for _ in range(10)), return_exceptions=True
            )

            assert all(isinstance(answer, ActivationFailedError) for answer in answers)
            assert "grain slow/1 could not be started: RuntimeError: no database" in str(answers[0])
            assert answers[0].outcome is Outcome.NOT_STARTED
            starts = diary.of("1").count("started")
            assert starts < 5
            with pytest.raises(ActivationFailedError):
                await caller.request("1", "slow", Say("a"))

    async def test_storage_outage_postpones_activation(self, layout, diary):
        away = True

        async def load(context) -> None:
            if away:
                raise StorageUnavailableError("no database", retry_after_s=0.25)

        diary.on_started = load
        async with caller_in(layout, diary) as caller:
            with pytest.raises(StorageUnavailableError, match="no database") as error:
                await caller.request("1", "slow", Say("a"))
            away = False

            assert await caller.request("1", "slow", Say("b")) == ["b"]
        assert error.value.retryable
        assert error.value.retry_after_s == 0.25

    @pytest.mark.slow
    async def test_activation_is_retried_after_backoff(self, layout, diary):
        async def fail_once(context) -> None:
            if diary.of("1").count("started") == 1:
                raise RuntimeError("not yet")

        diary.on_started = fail_once
        async with caller_in(layout, diary) as caller:
            with pytest.raises(ActivationFailedError):
                await caller.request("1", "slow", Say("a"))

            async def again() -> object:
                try:
                    return await caller.request("1", "slow", Say("b"))
                except ActivationFailedError:
                    return None

            assert await until(again) == ["b"]

    @pytest.mark.gate
    async def test_stuck_activation_times_out(self, layout, diary):
        async def hang(context) -> None:
            await asyncio.Event().wait()

        diary.on_started = hang
        async with caller_in(layout, diary, config={"activation_timeout_s": 0.2}) as caller:
            with pytest.raises(ActivationFailedError, match=r"did not finish its Started turn within 0\.2 s"):
                await caller.request("1", "slow", Say("a"))

            assert diary.of("1") == ["started", "stopping", "stopped"]

    async def test_next_request_reactivates_grain(self, layout, diary):
        async with caller_in(layout, diary) as caller:
            await caller.request("1", "slow", Say("a"))
            assert await caller.request("1", "slow", Leave()) == "left"

            assert await caller.request("1", "slow", Say("b")) == ["b"]
            assert diary.of("1") == ["started", "a", "stopping", "stopped", "started", "b"]

    async def test_queued_requests_survive_deactivation_in_order(self, layout, diary):
        async with caller_in(layout, diary) as caller:
            first = asyncio.create_task(caller.request("1", "slow", Wait("w")))
            await until(lambda: diary.waiting)
            leaving = asyncio.create_task(caller.request("1", "slow", Leave()))
            rest = [asyncio.create_task(caller.request("1", "slow", Say(str(n)))) for n in range(10)]
            await until(lambda: diary.queued("1") == 11)
            diary.door.set()
            await asyncio.gather(first, leaving, *rest)

            events = diary.of("1")
            assert events[:5] == ["started", "w", "w done", "stopping", "stopped"]
            assert events[5:] == ["started", *map(str, range(10))]

    @pytest.mark.slow
    async def test_only_idle_grain_is_deactivated(self, layout, diary):
        async with caller_in(layout, diary, idle_timeout_s=0.3) as caller:
            await caller.request("idle", "slow", Say("a"))
            waiting = asyncio.create_task(caller.request("busy", "slow", Wait()))

            async def kept_awake() -> list[str]:
                await caller.request("used", "slow", Say("a"))
                return diary.of("idle")

            await until(lambda: diary.waiting)
            events = await until(lambda: _when_stopped(kept_awake))

            assert events == ["started", "a", "stopping", "stopped"]
            assert "stopping" not in diary.of("used")
            assert "stopping" not in diary.of("busy")
            diary.door.set()
            await waiting

    @pytest.mark.gate
    async def test_slow_predicate_times_out(self, layout, diary):
        async def ask(identity: str) -> bool:
            await asyncio.sleep(0 if identity != "slow" else 10)
            return identity != "no"

        async with caller_in(layout, diary, can_spawn=ask, config={"can_spawn_timeout_s": 0.2}) as caller:
            assert await caller.request("yes", "slow", Say("a")) == ["a"]
            with pytest.raises(IdentityRefusedError, match="kind 'slow' refuses identity 'no'"):
                await caller.request("no", "slow", Say("a"))
            with pytest.raises(ActivationFailedError, match=r"can_spawn of kind 'slow' did not return within 0\.2 s"):
                await caller.request("slow", "slow", Say("a"))

            assert [who for who, _ in diary.events] == ["yes", "yes"]

    async def test_raising_predicate_fails_activation(self, layout, diary):
        def ask(identity: str) -> bool:
            raise KeyError(identity)

        async with caller_in(layout, diary, can_spawn=ask) as caller:
            with pytest.raises(ActivationFailedError, match="can_spawn of kind 'slow' raised KeyError"):
                await caller.request("1", "slow", Say("a"))

    async def test_keyed_request_runs_once(self, layout, diary):
        async with caller_in(layout, diary) as caller:
            first = asyncio.create_task(caller.request("1", "slow", Wait("w"), idempotency_key="k"))
            await until(lambda: diary.waiting)
            joined = asyncio.create_task(caller.request("1", "slow", Wait("w"), idempotency_key="k"))
            behind = asyncio.create_task(caller.request("1", "slow", Say("behind")))
            await until(lambda: diary.queued("1") == 1)  # so the one before it has arrived as well
            diary.door.set()

            assert await asyncio.gather(first, joined) == ["w", "w"]
            await behind
            assert await caller.request("1", "slow", Wait("w"), idempotency_key="k") == "w"
            assert diary.of("1") == ["started", "w", "w done", "behind"]
            await caller.request("1", "slow", Wait("w"), idempotency_key="other")
            assert diary.of("1").count("w") == 2

    @pytest.mark.slow
    async def test_key_of_unstarted_request_is_reusable(self, layout, diary):
        async with caller_in(layout, diary) as caller:
            before = asyncio.create_task(caller.request("1", "slow", Wait("before")))
            await until(lambda: diary.waiting)
            cancelled = asyncio.create_task(caller.request("1", "slow", Say("b"), idempotency_key="l"))
            await asyncio.sleep(0)
            cancelled.cancel()
            with pytest.raises(RequestTimeoutError):  # by then the cancellation has arrived as well
                await caller.request("1", "slow", Say("a"), 0.2, idempotency_key="k")
            diary.door.set()
            await before

            assert await caller.request("1", "slow", Say("a"), 2.0, idempotency_key="k") == ["a"]
            assert await caller.request("1", "slow", Say("b"), 2.0, idempotency_key="l") == ["a", "b"]

    async def test_duplicate_request_has_its_own_deadline(self, layout, diary):
        async with caller_in(layout, diary) as caller:
            before = asyncio.create_task(caller.request("1", "slow", Wait("before")))
            await until(lambda: diary.waiting)
            hasty = asyncio.create_task(caller.request("1", "slow", Say("a"), 0.1, idempotency_key="k"))
            patient = asyncio.create_task(caller.request("1", "slow", Say("a"), 5.0, idempotency_key="k"))
            with pytest.raises(RequestTimeoutError):
                await hasty
            diary.door.set()
            await before

            assert await patient == ["a"]


async def _when_stopped(probe) -> list[str] | None:
    events = await probe()
    return events if "stopped" in events else None


async def test_least_recently_used_grain_is_evicted(diary):
    async with fixture_in("alone", diary, max_active=3) as fixture:
        caller = fixture.members[0]
        for identity in ["1", "2", "3", "1"]:
            await caller.request(identity, "slow", Say("a"))

        await caller.request("4", "slow", Say("a"))
        await until(lambda: "stopped" in diary.of("2"))

        assert {name.identity for name in caller.activations()} == {"1", "3", "4"}


class AnswersLater:
    """Answers half a second later, in another turn."""

    def receive(self, context: Context) -> None:
        match context.message:
            case "reenter":
                context.reenter_after(asyncio.sleep(0.5), lambda _: "answer")
            case "keep":
                self.asked = context.sender
                asyncio.get_running_loop().call_later(0.5, context.system.root.send, context.self, "now")
            case "now":
                assert isinstance(self.asked, ReplyTo)
                self.asked.reply("answer")
            case "at once":
                context.respond("answer")


@pytest.mark.slow
@pytest.mark.parametrize("way", ["reenter", "keep"])
async def test_pending_response_prevents_idling(way: str):
    kind = ClusterKind("later", Props.from_producer(AnswersLater), idle_timeout_s=0.05)
    async with cluster_of(1, kinds=[kind], client=True) as cluster:
        assert await cluster.client.request("1", "later", way, timeout=1.0) == "answer"

        await until(lambda: cluster.members[0].activation_count == 0)


@pytest.mark.gate
async def test_pending_response_prevents_eviction():
    kind = ClusterKind("later", Props.from_producer(AnswersLater), max_active=2)
    async with cluster_of(1, kinds=[kind]) as cluster:
        caller = cluster.members[0]
        first = asyncio.create_task(caller.request("1", "later", "reenter"))
        await until(lambda: caller.activation_count == 1)
        for identity in "234":
            await caller.request(identity, "later", "at once")

        assert await first == "answer"
        assert {name.identity for name in caller.activations()} == {"1", "4"}


@pytest.mark.gate
async def test_activations_are_limited(diary):
    async with caller_in("alone", diary, config={"activations_max": 2}) as caller:
        await caller.request("1", "slow", Say("a"))
        await caller.request("2", "quick", Say("a"))

        with pytest.raises(OverloadedError, match="activations_max"):
            await caller.request("3", "slow", Say("a"), timeout=0.3)
        await caller.request("1", "slow", Leave())
        await until(lambda: caller.activation_count == 1)

        assert await caller.request("3", "slow", Say("a")) == ["a"]


async def test_self_request_fails_and_grain_survives(diary):
    async with caller_in("alone", diary) as caller:
        with pytest.raises(ActorFailedError, match=r"CallCycleError: slow/1.Ask -> slow/1.Say: "):
            await caller.request("1", "slow", Ask("slow", "1", "me"), timeout=30.0)

        assert await caller.request("1", "slow", Say("a")) == ["a"]


class PatientLookup(SingleNodeIdentityLookup):
    """Lookup that answers "later" until the test changes that."""

    def __init__(self, retry_after_s: float) -> None:
        super().__init__()
        self.retry_after_s = retry_after_s
        self.is_open = False
        self.asked = 0

    async def admit(self, identity: ClusterIdentity) -> Admission:
        self.asked += 1
        return Granted(self.asked, None) if self.is_open else Later(self.retry_after_s, "quarantine")


class PatientSite(AloneSite):
    def __init__(self, retry_after_s: float) -> None:
        self.lookup = PatientLookup(retry_after_s)

    def parts(self) -> Parts:
        return Parts(provider=None, lookup=self.lookup)


async def test_deferred_lookup_is_retried_until_deadline(diary):
    site = PatientSite(0.05)
    async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
        caller = fixture.members[0]
        patient = asyncio.create_task(caller.request("1", "slow", Say("a"), timeout=20.0))
        await until(lambda: site.lookup.asked > 2)
        site.lookup.is_open = True

        assert await patient == ["a"]


async def test_lookup_delay_past_deadline_fails_fast(diary):
    site = PatientSite(5.0)
    async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
        with pytest.raises(
            StorageUnavailableError, match="cannot be activated before the deadline: quarantine"
        ) as info:
            await fixture.members[0].request("1", "slow", Say("a"), timeout=1.0)

        assert info.value.retry_after_s == 5.0


async def test_shutdown_skips_deferred_lookup(diary):
    site = PatientSite(30.0)
    async with cluster_of(1, kinds=kinds(diary), messages=MESSAGES, site=site) as fixture:
        waiting = asyncio.create_task(fixture.members[0].request("1", "slow", Say("a"), timeout=60.0))
        await until(lambda: site.lookup.asked)

    with pytest.raises(Exception, match=r"leaves|left|stopp"):
        await waiting


async def test_dropped_activation_fails_its_call(diary):
    async with fixture_in("alone", diary) as fixture:
        caller = fixture.members[0]
        waiting = asyncio.create_task(caller.request("1", "slow", Wait("w")))
        await until(lambda: diary.waiting)
        node = caller._node
        node.drop(node.find_activation(ClusterIdentity("slow", "1")), "somebody else has it")

        with pytest.raises(FencedError, match="is fenced") as info:
            await waiting
        assert info.value.outcome is Outcome.MAY_HAVE_RUN
        assert await caller.request("1", "slow", Say("b")) == ["b"]
        assert "w done" not in diary.of("1")


@pytest.mark.slow
async def test_uncancellable_activation_frees_its_identity(diary):
    let_go = asyncio.Event()
    ended = asyncio.Event()

    async def receive(context):
        if context.message == "hold":
            while not let_go.is_set():
                with suppress(asyncio.CancelledError):
                    await let_go.wait()
            ended.set()
        return "done"

    stubborn = ClusterKind("stubborn", Props.from_function(receive))
    async with cluster_of(1, kinds=[stubborn], messages=MESSAGES) as fixture:
        caller = fixture.members[0]
        holding = asyncio.create_task(caller.request("1", "stubborn", "hold", timeout=30.0))
        await until(lambda: caller._node.find_activation(ClusterIdentity("stubborn", "1")))
        await until(lambda: caller.system.workers.waiting_turns)
        caller._node.drop(caller._node.find_activation(ClusterIdentity("stubborn", "1")), "somebody else has it")

        try:
            assert await caller.request("1", "stubborn", "next", timeout=8.0) == "done"
        finally:
            let_go.set()
        await ended.wait()
        with pytest.raises(RequestError):
            await holding
        assert await caller.request("1", "stubborn", "next", timeout=8.0) == "done"


async def test_bad_strategy_is_reported_and_isolated(diary):
    class Broken:
        def choose(self, request):
            raise ZeroDivisionError("oops")

    broken = ClusterKind("broken", Props.from_function(lambda context: "x"), member_strategy=Broken())
    async with cluster_of(2, kinds=[*kinds(diary), broken], messages=MESSAGES) as fixture:
        caller = fixture.members[0]
        with pytest.raises(Exception, match=r"kind 'broken': Broken.choose raised ZeroDivisionError: oops"):
            await caller.request("1", "broken", Self())

        assert await caller.request("1", "slow", Say("a")) == ["a"]
