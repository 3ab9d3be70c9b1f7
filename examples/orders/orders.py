"""Orders of a shop: an order is a grain, and programs in other languages call it as plain gRPC.

python -m dbgrains.codegen orders.proto                                # after each change of orders.proto
dbgrains run orders:new_cluster                                        # one process; everything is in memory
DBGRAINS_REDIS=redis://localhost:6379 dbgrains run orders:new_cluster  # as many as you like
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

from orders_grain import OrderActor, OrderBase
from orders_pb2 import Details, Item

from dbgrains import Cluster, Grain, GrainError, State, readonly, reentrant, transaction, workflow
from dbgrains.grpc_server import GrpcServer, GrpcServerConfig

PAYMENT_KEY = "payment"


class Stock(Grain, transactional=True):
    """How many of one article have left the shop."""

    taken = State(int, default=0)

    async def take(self, count: int) -> None:
        self.taken.value += count  # applied once, even if the job is retried

    @readonly
    async def has_taken(self) -> int:
        return self.taken.value


async def charge() -> str:
    """Stands for a payment service. It charges a card once for each idempotency key, here the step's `call_id`."""
    return f"receipt of {workflow.call_id}"


async def pay_back(receipt: str) -> None:
    """Stands for the same service. It pays back once for each receipt, however often it is asked."""


class Payment(Grain, transactional=True):
    """What was paid for the order with the same number."""

    receipt = State(str, default="")

    @workflow
    async def collect(self) -> None:
        """Charge the card, and refund it unless the order ships."""
        receipt = await workflow.step("charge", charge)
        is_shipped = False
        try:
            await self.set_receipt(receipt)
            is_shipped = await workflow.wait("shipped", bool)
        finally:
            if not is_shipped:
                await workflow.step("pay back", pay_back, receipt)
                await self.set_receipt("")

    @reentrant  # changes no state, so it needs no transaction
    async def settle(self, is_shipped: bool) -> None:
        """A job, so it is retried if it overtakes the start of the run."""
        try:
            await self.collect.options(key=PAYMENT_KEY).run.signal("shipped", is_shipped)
        except GrainError as error:
            if error.code != "run_ended":
                raise

    async def set_receipt(self, receipt: str) -> None:
        self.receipt.value = receipt

    @readonly
    async def get_receipt(self) -> str:
        return self.receipt.value


class Order(OrderBase, transactional=True):
    """One order. Its calls run one after the other; only `watch` interleaves with them."""

    stored = State(bytes, default=b"")  # a Details, encoded

    async def on_started(self) -> None:
        self.changed = asyncio.Event()

    async def add(self, request: Item) -> Details:
        if not request.sku or not request.count:
            raise GrainError("an item needs a sku and a count", code="invalid_argument")
        changed = self._copy("add to", Details.OPEN)
        changed.items[request.sku] += request.count
        return await self._save(changed)

    async def place(self) -> Details:
        changed = self._copy("place", Details.OPEN)
        if not changed.items:
            raise GrainError("there is nothing in the order", code="failed_precondition")
        changed.status = Details.PLACED
        return await self._save(changed, [self._payment().collect.options(key=PAYMENT_KEY)])

    async def ship(self) -> Details:
        changed = self._copy("ship", Details.PLACED)
        changed.status = Details.SHIPPED
        takes = [[self._stock(sku).take, count] for sku, count in changed.items.items()]
        return await self._save(changed, [self._payment().settle, True], *takes)

    async def call_off(self) -> Details:
        changed = self._copy("call off", Details.OPEN, Details.PLACED)
        refunds = [[self._payment().settle, False]] if changed.status == Details.PLACED else []
        changed.status = Details.CALLED_OFF
        return await self._save(changed, *refunds)

    async def watch(self) -> AsyncIterator[Details]:
        shown = None
        while True:
            changed = self.changed  # before the caller gets the order, so that no change is missed meanwhile
            async with transaction(self):  # waits for the commit of the call that has set the event
                details = self._details()  # the order may change while `yield` waits for a slow caller
            if details != shown:
                yield (shown := details)
            if details.status in (Details.SHIPPED, Details.CALLED_OFF):
                return
            with suppress(TimeoutError):  # a save whose answer was lost takes effect without the event
                await asyncio.wait_for(changed.wait(), 1.0)

    def _payment(self) -> Payment:
        return self.context.grain(Payment, self.context.identity)

    def _stock(self, sku: str) -> Stock:
        return self.context.grain(Stock, sku)

    def _details(self) -> Details:
        """The order as it is stored. A copy in an attribute would miss a save whose answer was lost."""
        return Details.FromString(self.stored.value)

    def _copy(self, what: str, *expected: int) -> Details:
        """A copy to change, if the order has one of the expected statuses."""
        details = self._details()
        if details.status not in expected:
            status = Details.Status.Name(details.status)
            # The code is the name of a gRPC status; the details are for programs.
            raise GrainError(
                f"cannot {what} an order that is {status}", code="failed_precondition", details={"status": status}
            )
        return details

    async def _save(self, changed: Details, *calls: list[Any]) -> Details:
        """Save the order and have calls made that follow from it: both, or neither."""
        for call in calls:
            await self.outbox.call(*call)
        self.stored.value = changed.SerializeToString()
        self.changed.set()
        self.changed = asyncio.Event()
        return changed


def new_cluster() -> Cluster:
    port = int(os.environ.get("ORDERS_PORT", "50051"))
    # This example may run in memory. A service passes its URL in any case, so that a missing one stops it.
    given = {
        "redis": os.getenv("DBGRAINS_REDIS") or os.getenv("ORDERS_REDIS"),
        "postgres": os.getenv("DBGRAINS_POSTGRES") or os.getenv("ORDERS_POSTGRES"),
    }
    urls: dict[str, Any] = {name: url for name, url in given.items() if url}
    return Cluster(
        "orders",
        kinds=[OrderActor.kind(Order, idle_timeout_s=600), Stock, Payment],
        extensions=[GrpcServer([Order], GrpcServerConfig(port=port))],
        **urls,
    )
