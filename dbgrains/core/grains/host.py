"""The type of `ActorSystem.cluster` for the packages below `dbgrains.core.cluster`, which cannot import its class."""

from collections.abc import Mapping
from typing import Protocol

from dbgrains.config import ClusterConfig
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.remote.remote import Remote


class SizeCheck(Protocol):
    def check_size(self, method: GrainMethod, call: object, reply: object) -> None: ...


class HostInternals(Protocol):
    is_development: bool

    @property
    def message_check(self) -> SizeCheck: ...


class HostCluster(Protocol):
    """The part of a `CoreCluster` that grains and their references use."""

    config: ClusterConfig
    _has_keyed_calls: bool
    _has_transactions: bool

    @property
    def remote(self) -> Remote | None: ...
    @property
    def _internals(self) -> HostInternals: ...
    def _stores_reminders(self) -> bool: ...
    def _use_contract(self, contract: GrainContract) -> Mapping[GrainMethod, GrainMethod]: ...
