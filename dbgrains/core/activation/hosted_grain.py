"""Typed access from an activation to the application's grain, for the capabilities that work with it."""

lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.core.grains.contract import GrainContract


def grain_in(cell: ActivationView) -> GrainBase | None:
    """The grain object. None if it is not constructed yet, or if the kind is a plain actor."""
    return getattr(cell.actor, "grain", None)


def is_built_in(grain: object) -> bool:
    """True for a grain of dbgrains itself, such as that of a workflow's run."""
    return type(grain).__module__.startswith("dbgrains.")


def contract_in(cell: ActivationView) -> GrainContract:
    """The contract of the grain's class. The kind must not be a plain actor."""
    contract = cell.hosted.kind.contract
    assert contract is not None
    return contract
