"""The Kubernetes provider under API server failures, and its errors for a wrong role or token."""

import asyncio
import re
import ssl
from collections.abc import AsyncIterator
from copy import deepcopy
from pathlib import Path

import pytest
import trustme

from dbgrains.backends.discovery import kubernetes as kubernetes_provider
from dbgrains.backends.discovery.kubernetes import KubernetesProvider, LeaseRegistry
from dbgrains.backends.discovery.kv_rules import LIST
from dbgrains.cli.doctor.command import examine
from dbgrains.cli.observer import Address
from dbgrains.errors import ConfigError, StorageAuthError, StorageConfigError
from dbgrains.testing.conformance.cluster_provider import LEASE, ProviderScene
from dbgrains.testing.conformance.ordered_provider import ids
from dbgrains.testing.fake_server import Trouble
from dbgrains.testing.waiting import until
from tests.architecture.source import ROOT
from tests.conformance.support.provider_factories import FakeServerFactory
from tests.support.fake_kubernetes import VERBS, FakeKubernetes

pytestmark = pytest.mark.thorough


@pytest.fixture
async def kubernetes(tmp_path: Path) -> AsyncIterator[FakeKubernetes]:
    async with FakeKubernetes(tmp_path) as kubernetes:
        yield kubernetes


@pytest.fixture
async def scene(kubernetes: FakeKubernetes) -> AsyncIterator[ProviderScene]:
    scene = ProviderScene(FakeServerFactory(kubernetes))
    yield scene
    kubernetes.trouble = ""
    await scene.close()


@pytest.mark.parametrize("trouble", ["silent", "read-only", "proxy"])
async def test_outage_preserves_member_list(scene: ProviderScene, kubernetes: FakeKubernetes, trouble: Trouble):
    a, b = await scene.join("a"), await scene.join("b")
    await until(lambda: ids(a) == ids(b) == {"a", "b"})

    kubernetes.trouble = trouble
    await until(lambda: a.registration is not None and not a.registration.is_open)
    await asyncio.sleep(LEASE.ttl_s)
    kubernetes.trouble = ""
    await until(lambda: all(one.registration is not None and one.registration.is_open for one in (a, b)))

    assert a.losses == b.losses == []
    assert a.seen == b.seen == ["a", "b"]


async def test_members_survive_deleted_and_restored_leases(scene: ProviderScene, kubernetes: FakeKubernetes):
    a, b = await scene.join("a"), await scene.join("b")
    await until(lambda: ids(a) == ids(b) == {"a", "b"})
    before, backup = a.view.number, deepcopy(kubernetes.entries)

    kubernetes.entries.clear()
    await until(lambda: a.view.number > before and a.view.tag == b.view.tag)
    kubernetes.entries.clear()
    kubernetes.entries.update(backup)
    between = a.view.number
    await until(lambda: a.view.number > between and a.view.tag == b.view.tag)

    assert a.losses == b.losses == []
    assert ids(a) == {"a", "b"}


async def test_evicted_member_does_not_recreate_lease(kubernetes: FakeKubernetes):
    registry = LeaseRegistry(kubernetes.url, namespace=kubernetes.namespace, token_path=kubernetes.token_path)
    await registry.open("shop", 5.0)
    version = await registry.write("a.01J", b"1", "")
    assert await registry.delete("a.01J", version)

    assert await registry.write("a.01J", b"2", version) == ""
    assert await registry.read() == {}
    assert not await registry.delete("a.01J", version)
    assert await registry.write("a.01J", b"3", "") not in ("", version)
    await registry.close()


async def test_rejections_are_explained(scene: ProviderScene, kubernetes: FakeKubernetes, tmp_path: Path):
    (tmp_path / "wrong").write_text("s3cret")
    url, token = kubernetes.url, kubernetes.token_path
    cases: list[tuple[KubernetesProvider, type[Exception], str]] = [
        (KubernetesProvider(url, namespace="default", token_path=tmp_path / "wrong"), StorageAuthError, "the token of"),
        (KubernetesProvider(url, namespace="default", token_path="missing"), StorageConfigError, "no token: .*mount"),
        (KubernetesProvider(url, namespace="x", token_path=token), StorageConfigError, "namespace='x' right"),
    ]
    for provider, kind, text in cases:
        with pytest.raises(kind, match=text) as caught:
            await provider.start(scene.services("a"))
        assert "s3cret" not in f"{caught.value!r} {provider!r}"
    for verb in ("list", "create"):
        kubernetes.verbs = VERBS - {verb}
        with pytest.raises(StorageConfigError, match=f"cannot {verb} .*needs a Role in namespace 'default': .*verbs"):
            await kubernetes.provider().start(scene.services("a"))


@pytest.mark.parametrize("name", ["Shop", "my_shop", "shop-", "shop.-x", "shop..x", "s" * 64])
async def test_invalid_cluster_name_is_rejected(kubernetes: FakeKubernetes, name: str):
    scene = ProviderScene(FakeServerFactory(kubernetes), cluster=name)

    with pytest.raises(ConfigError, match="KubernetesProvider names objects after it"):
        await scene.join("a")


async def test_pod_needs_no_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    authority, server = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(server)
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.crt")
    (tmp_path / "namespace").write_text("shops\n")
    monkeypatch.setattr(kubernetes_provider, "SERVICE_ACCOUNT", tmp_path)
    async with FakeKubernetes(tmp_path, namespace="shops", tls=server) as kubernetes:
        host, _, port = kubernetes.url.removeprefix("https://").partition(":")
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", host)
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", port)
        scene = ProviderScene(FakeServerFactory(kubernetes))
        with pytest.raises(StorageConfigError, match="certificate is not trusted"):
            await KubernetesProvider(ca_path=tmp_path / "other.crt").start(scene.services("a"))
        provider = KubernetesProvider()
        await provider.start(a := scene.services("a"))

        findings = await examine(Address(cluster="empty", in_kubernetes=True))
        await provider.stop(graceful=True)

    assert a.seen == ["a"]
    found = {one.check: one.status for one in findings}
    assert found.items() >= {"Kubernetes latency": "ok", "Kubernetes rights": "ok", "members": "warning"}.items()


def test_missing_settings_are_named(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)

    with pytest.raises(ConfigError, match=r"is not in a pod.*give url, namespace, token_path and ca_path"):
        KubernetesProvider()
    with pytest.raises(ConfigError, match=r"no namespace.*Give namespace="):
        KubernetesProvider("https://127.0.0.1:1")


async def test_doctor_names_missing_permission(kubernetes: FakeKubernetes):
    registry = kubernetes.provider().registry
    await registry.open("shop", 5.0)

    await registry.check_rights()
    kubernetes.verbs = frozenset({"list", "create", "update"})
    with pytest.raises(StorageConfigError, match="may not delete leases"):
        await registry.check_rights()
    await registry.close()


def test_shipped_role_is_sufficient():
    text = (ROOT / "deploy" / "kubernetes" / "base" / "members.yaml").read_text(encoding="utf-8")

    [verbs] = re.findall(r"resources: \[leases\]\n  verbs: \[(.*)\]", text)

    assert set(verbs.split(", ")) == VERBS


def test_entry_names_are_valid_object_names():
    registry = LeaseRegistry("http://127.0.0.1:1", namespace="x")
    registry._cluster = "shop"

    assert registry._object_name(LIST) == "dbgrains-shop"
    assert registry._object_name("Node_1.01JABC") == "dbgrains-shop-01jabc"
