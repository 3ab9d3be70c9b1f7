"""The tests that the rows of the matrix run."""

DOCUMENTATION = "tests/architecture/test_documentation.py::test_page_examples_run"
BROAD = [
    "tests/unit",
    "tests/conformance",
    "tests/integration/remote/test_link.py",
    "tests/integration/remote/transport/test_tls.py",
    "examples/booking",
    "examples/chat",
    DOCUMENTATION,
]
DEPENDENCY_SENSITIVE = [
    "tests/conformance/core/membership/test_registry_providers.py",
    "tests/conformance/state/test_store.py::TestStatesInValkey",
    "tests/integration/backends/postgres/test_cluster.py",
    "tests/integration/codegen",
    "tests/integration/grpc_server",
    "tests/integration/remote/transport/test_grpcio.py",
    "tests/unit/asgi/test_endpoints.py",
    "tests/unit/asgi/test_health.py",
    "tests/unit/asgi/test_path_prefix.py",
    "tests/unit/asgi/test_sse.py",
    "tests/unit/backends/discovery/test_http.py",
    "tests/unit/backends/redis/client",
    "tests/unit/cli",
    "tests/unit/codegen",
    "tests/unit/jobs/reminders/test_schedule.py",
    "tests/unit/serialization/test_codec.py",
    "tests/unit/serialization/test_type_check.py",
    "tests/unit/telemetry/test_metrics.py",
    "tests/unit/telemetry/test_tracing.py",
    "tests/unit/logs/test_logger.py",
    "tests/unit/test_private_apis.py",
]
"""The tests of the code that calls each dependency and extra."""
LOOP_SENSITIVE = [
    "tests/integration/core/activation/test_cancellation.py",
    "tests/integration/core/activation/test_deadlines.py",
    "tests/integration/backends/postgres/test_cluster.py",
    "tests/integration/backends/postgres/test_outages.py",
    "tests/integration/core/cluster/test_lifecycle.py",
    "tests/integration/grpc_server",
    "tests/integration/core/messaging/test_requests.py",
    "tests/integration/remote",
    "tests/integration/workflows",
    "tests/unit/actor/scheduler",
    "tests/unit/backends/redis/client",
]
"""The tests of what differs between event loops: sockets, TLS, timers and the order of callbacks."""
DEPLOYMENTS = [
    "tests/conformance/core/membership/test_ecs_provider.py::TestEcs::test_a_member_sees_itself_as_soon_as_it_has_started",
    "tests/integration/backends/redis/test_deployments.py::TestCluster::test_migrating_slot_is_redirected",
    "tests/integration/backends/redis/test_deployments.py::TestCluster::test_moved_slot_is_followed_as_possible_loss",
    "tests/integration/backends/redis/test_deployments.py::TestSentinel::test_one_sentinel_is_enough_to_start",
    "tests/integration/backends/redis/test_outages.py",
    "tests/integration/backends/redis/client/test_credentials.py",
]
"""A few thorough tests, for clients and reconnects that the quick tests do not reach."""
