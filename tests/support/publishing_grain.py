"""A grain that publishes through its outbox, and a reader of its topic."""

from dbgrains import Grain, State, transaction


class Hall(Grain, transactional=False):
    sold = State(list[int], default_factory=list)

    @transaction
    async def book(self, numbers: list[int]) -> None:
        for number in numbers:
            self.sold.value.append(number)
            await self.outbox.publish("bookings", number)

    async def numbers(self) -> list[int]:
        return self.sold.value


async def published(cluster):
    await cluster.publisher().publish("bookings", None, timeout=60)
    messages, numbers = cluster.messages("bookings", start="first"), []
    while (number := (await anext(messages)).value) is not None:
        numbers.append(number)
    return numbers
