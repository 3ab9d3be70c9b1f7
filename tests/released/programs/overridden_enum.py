"""A model holds an enum whose members are tuples, and which overrides `value`."""

import enum

from pydantic import BaseModel

from dbgrains import Grain, State
from tests.released.programs._one_member import outcome_of, run


class Plan(enum.Enum):
    FREE = "free", "Free of charge"
    PRO = "pro", "Professional"

    @property
    def value(self):
        return self._value_[0]


class Terms(BaseModel):
    plan: Plan


class Account(Grain, transactional=True):
    terms = State(Terms)

    async def upgrade(self) -> None:
        self.terms.value = Terms(plan=Plan.PRO)
        self.context.deactivate()

    async def plan(self) -> str:
        return self.terms.value.plan.name


async def main(cluster):
    await cluster.grain(Account, "ada").upgrade()
    print(await outcome_of(cluster.grain(Account, "ada").plan()))


run(main, Account)
