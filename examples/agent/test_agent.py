"""The agent's grains in a simulated cluster: minutes pass in milliseconds, and members crash."""

import asyncio

import fake_services
import pytest
from agent import APPROVAL_TIMEOUT, Conversation, Wallet

from dbgrains import DbgrainsError, GrainError
from dbgrains.testing import Simulation, Stage

UNTIL_APPROVAL = [
    ("user", "Fly me to Lisbon"),
    ("assistant", "Let me look for flights to Lisbon."),
    ("tool", "Found flight DB 204 to Lisbon, Friday 09:15"),
    (
        "assistant",
        "There is a direct flight to Lisbon on Friday morning, and it has seats left. Shall I book it?",
    ),
]
BOOKED = [("tool", "Booked flight DB 204 to Lisbon"), ("assistant", "You are booked. Enjoy Lisbon!")]
NOT_BOOKED = ("assistant", "I have not booked anything. Ask me again whenever you are ready.")
BILL = ("bill", "Cost: 5 credits")


class Page:
    """Does what page.html does: shows the events, and resumes after the last one when its stream breaks."""

    def __init__(self, sim, client):
        self.sim, self.run = sim, client.process.run
        self.chat = client.cluster.grain(Conversation, "trip", timeout=60)
        self.wallet = client.cluster.grain(Wallet, "ada", timeout=60)
        self.blocks = {}
        self.ids = [0]
        client.spawn(self.follow())

    async def follow(self):
        while True:
            try:
                async for event in self.chat.follow(self.ids[-1]):
                    self.ids.append(event.id)
                    kind, text = self.blocks[event.block] if event.kind == "word" else (event.kind, "")
                    self.blocks[event.block] = kind, text + event.text
            except DbgrainsError:
                continue

    async def shows(self, kind):
        """Wait until the last block is of this kind, and return its name."""
        await self.sim.until(lambda: self.blocks and self.shown[-1][0] == kind, timeout_s=300)
        return list(self.blocks)[-1]

    @property
    def shown(self):
        return list(self.blocks.values())

    async def final_balance(self):
        await self.sim.sleep(30)
        return await self.run(self.wallet.balance())


def simulate(scenario, seed=0):
    async def start(sim):
        await sim.open_database()
        await sim.add_member("one")
        await sim.add_member("two")
        page = Page(sim, await sim.add_client("browser"))
        await page.run(page.chat.ask("ada", "q1", "Fly me to Lisbon"))
        await scenario(sim, page)
        assert page.ids == list(range(len(page.ids))), "no event is lost or repeated"

    fake_services.bookings.clear()
    Simulation(Stage(kinds=lambda sim: [Conversation, Wallet]), seed=seed).run(start)


def test_double_approval_books_and_charges_once():
    async def scenario(sim, page):
        block = await page.shows("approval")
        assert page.shown == [*UNTIL_APPROVAL, ("approval", "book_flight(Lisbon)")]
        assert not fake_services.bookings

        await page.run(page.chat.decide(block, True))
        await page.run(page.chat.decide(block, True))

        assert await page.final_balance() == 95
        assert page.shown == [*UNTIL_APPROVAL, *BOOKED, BILL]
        assert list(fake_services.bookings.values()) == ["Lisbon"]

    simulate(scenario)


def test_declined_flight_is_not_booked():
    async def scenario(sim, page):
        await page.run(page.chat.decide(await page.shows("approval"), False))
        await page.shows("bill")

        assert page.shown == [*UNTIL_APPROVAL, ("tool", "Not approved"), NOT_BOOKED, BILL]
        assert not fake_services.bookings

    simulate(scenario)


def test_late_approval_skips_next_question():
    async def scenario(sim, page):
        block = await page.shows("approval")
        await sim.sleep(APPROVAL_TIMEOUT.total_seconds() + 5)
        assert page.shown == [*UNTIL_APPROVAL, ("tool", "Not approved"), NOT_BOOKED, BILL]

        with pytest.raises(GrainError, match="ended"):
            await page.run(page.chat.decide(block, True))
        await page.run(page.chat.ask("ada", "q2", "Try again"))
        await sim.sleep(20)

        assert page.shown[-1] == ("approval", "book_flight(Lisbon)"), "the model has seen the first question too"
        assert not fake_services.bookings

    simulate(scenario)


def test_model_may_outlast_call_timeout(monkeypatch):
    async def scenario(sim, page):
        await page.shows("approval")

        assert page.shown[:-1] == UNTIL_APPROVAL
        assert page.ids[-1] == 31, "no reply was generated twice"

    monkeypatch.setattr(fake_services, "WORD_DELAY_S", 5)
    simulate(scenario)


def test_retried_question_is_answered_once():
    async def scenario(sim, page):
        await page.run(page.chat.ask("ada", "q1", "Fly me to Lisbon"))
        await page.run(page.chat.decide(await page.shows("approval"), True))

        assert await page.final_balance() == 95
        assert page.shown == [*UNTIL_APPROVAL, *BOOKED, BILL]

    simulate(scenario)


def test_cancel_drops_approval_and_bills_finished_work():
    async def scenario(sim, page):
        await page.shows("approval")
        await page.run(page.chat.answer.options(key="q1").run.cancel())

        assert await page.final_balance() == 97
        assert page.shown == [*UNTIL_APPROVAL, ("tool", "Interrupted"), ("bill", "Cost: 3 credits")]
        assert not fake_services.bookings

    simulate(scenario)


def test_empty_wallet_rejects_questions():
    async def scenario(sim, page):
        await page.run(page.wallet.charge(100))
        with pytest.raises(GrainError, match="no credits"):
            await page.run(page.chat.ask("ada", "q2", "Fly me to Oslo"))

    simulate(scenario)


@pytest.mark.parametrize(
    ("events_before", "crash_after_s"),
    [
        pytest.param(4, 0, id="first reply"),
        pytest.param(9, 0.1, id="search"),
        pytest.param(20, 0, id="second reply"),
        pytest.param(31, 1, id="waiting for the approval"),
        pytest.param(31, 2.2, id="booking"),
        pytest.param(32, 0, id="booked"),
        pytest.param(38, 0, id="last word"),
        pytest.param(39, 0, id="billed"),
    ],
)
@pytest.mark.parametrize("member", ["one", "two"])
def test_answer_survives_crash(events_before, crash_after_s, member):
    async def crash(sim, page):
        await sim.until(lambda: page.ids[-1] >= events_before)
        await sim.sleep(crash_after_s)
        sim.member(member).crash()

    async def approve(sim, page):
        block = await page.shows("approval")
        await sim.sleep(2)
        await page.run(page.chat.decide(block, True))

    async def scenario(sim, page):
        await asyncio.gather(crash(sim, page), approve(sim, page))
        await page.shows("bill")

        assert await page.final_balance() == 95
        assert page.shown == [*UNTIL_APPROVAL, *BOOKED, BILL]
        assert list(fake_services.bookings.values()) == ["Lisbon"]

    simulate(scenario, seed=events_before)
