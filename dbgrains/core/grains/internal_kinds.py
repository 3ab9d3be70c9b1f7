"""Tells the kinds that dbgrains registers from those of the application."""

from collections.abc import Collection

from dbgrains.model.identity import is_system_kind
lazy from dbgrains.core.grains.kind import ClusterKind


def internal_kind_names(kinds: Collection[ClusterKind]) -> set[str]:
    """The system kinds among a member's `kinds`, and the kinds that host the runs of their workflows."""
    return {kind.name for kind in kinds if is_system_kind(kind.name)} | {
        workflow.full_name for kind in kinds if kind.contract for workflow in kind.contract.workflows.values()
    }
