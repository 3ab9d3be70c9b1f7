"""A grain and its client, as the generator writes them for a .proto."""

from typing import Final

from google.protobuf.wrappers_pb2 import Int64Value

from dbgrains import (
    GrainContext,
)
from dbgrains.api import generated

ADD: Final = generated.rpc("tally", "Add", "add", Int64Value, Int64Value)


class Tally(generated.ServiceBase):
    """Implements what a .proto says."""

    def __init__(self, context: GrainContext) -> None:
        super().__init__(context)
        self.value = 0

    async def add(self, request: Int64Value) -> Int64Value:
        self.value += request.value
        return Int64Value(value=self.value)


class TallyActor(generated.ServiceActor):
    """As the generator writes it."""

    KIND = "tally"
    BASE = Tally
    CONTRACT = generated.contract(KIND, "Tally", ADD)


class TallyClient(generated.ServiceClient):
    """As the generator writes it."""

    __slots__ = ()
    CONTRACT = TallyActor.CONTRACT

    async def add(self, request: Int64Value, *, timeout: float | None = None) -> Int64Value:
        response: Int64Value = await self._call(ADD, (request,), timeout)
        return response
