"""An application's errors, as the type checkers see them. An unused `ignore` is an error."""

from dataclasses import dataclass
from decimal import Decimal
from typing import assert_type

from dbgrains import Cluster, Grain, GrainError, NonRetryableError


class BankError(GrainError, keep_class=True): ...


class ClosedError(NonRetryableError, keep_class=False): ...


class WrongError(GrainError, keep_class="yes"): ...  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportGeneralTypeIssues]


@dataclass
class OverdrawnError(BankError):
    missing: Decimal


class Account(Grain):
    async def withdraw(self, amount: Decimal) -> None:
        raise OverdrawnError(amount)


async def use(cluster: Cluster) -> None:
    try:
        await cluster.grain(Account, "ada").withdraw(Decimal(5))
    except OverdrawnError as error:
        assert_type(error.missing, Decimal)
        assert_type(error.code, str)
        assert_type(error.again(), OverdrawnError)
