"""Settings, as frozen dataclasses with one file per subject. Start with `cluster`, which refers to most of the others.

Each name ends in its unit. Settings are validated on construction, so an invalid combination fails before anything
starts. Class methods provide profiles, such as `ClusterConfig.for_wan` and `LeaseConfig.failover`.

To add a setting, add a field with a docstring, a check in `__post_init__` and a test in `tests/unit/config`. Declare a
duration as `Seconds`. Then regenerate docs/reference/api/config.md with `make docs`.

If all members must use the same value, the handshake has to compare it: add a lease setting to `LeaseConfig.describe`,
and a lookup setting to the lookup's `settings`. Include it only if it differs from the default, because members of
the previous release compare the whole string.
"""

from dbgrains.config.access import EVERY_KIND, AccessPolicy, Action, Names, Right, name_of
from dbgrains.config.actors import ActorSystemConfig
from dbgrains.config.checks import (
    REQUEST_TIMEOUT_S_MAX,
    check_count,
    check_flag,
    check_function,
    check_list,
    check_part,
    check_positive,
    check_settings,
    check_text,
    described,
    described_type,
)
from dbgrains.config.cluster import ClusterConfig, WaitingLineConfig
from dbgrains.config.grpc_server import GrpcServerConfig
from dbgrains.config.lease import LAPSED_WAIT_S, LeaseConfig
from dbgrains.config.membership import GOSSIP_ENTRIES_MAX, ActivationBudgetConfig, FailureDetectionConfig, GossipConfig
from dbgrains.config.remote import FRAME_COUNT_MAX, RemoteConfig, TlsConfig
from dbgrains.config.topics import BatchingProducerConfig, TopicsConfig

__all__ = [
    "EVERY_KIND",
    "FRAME_COUNT_MAX",
    "GOSSIP_ENTRIES_MAX",
    "LAPSED_WAIT_S",
    "REQUEST_TIMEOUT_S_MAX",
    "AccessPolicy",
    "Action",
    "ActivationBudgetConfig",
    "ActorSystemConfig",
    "BatchingProducerConfig",
    "ClusterConfig",
    "FailureDetectionConfig",
    "GossipConfig",
    "GrpcServerConfig",
    "LeaseConfig",
    "Names",
    "RemoteConfig",
    "Right",
    "TlsConfig",
    "TopicsConfig",
    "WaitingLineConfig",
    "check_count",
    "check_flag",
    "check_function",
    "check_list",
    "check_part",
    "check_positive",
    "check_settings",
    "check_text",
    "described",
    "described_type",
    "name_of",
]
