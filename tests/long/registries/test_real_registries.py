"""Real registries reject wrong tokens, and members survive random faults on them.

`make registries` runs these tests and the provider suites of
`tests/conformance/core/membership/test_registry_providers.py`.
"""

import json
import os
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest

from dbgrains import ConsulProvider, KubernetesProvider
from dbgrains.backends.discovery.kv_provider import RegistryProvider
from dbgrains.errors import StorageAuthError, StorageConfigError
from dbgrains.testing.conformance.cluster_provider import ProviderScene
from tests.long.chaos.member import now
from tests.long.registries.member import PROGRAM_VARIABLES
from tests.long.registries.site import NODES, Site
from tests.long.registries.storm import storm
from tests.multiprocess.support.commands import run

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(600)]

REGISTRIES = [name for name in ("consul", "kubernetes") if f"{name.upper()}_URL" in os.environ]

Refusal = tuple[Callable[[], RegistryProvider], type[Exception], str]


def consul_refusals() -> list[Refusal]:
    url, token = os.environ["CONSUL_URL"], os.environ["CONSUL_TOKEN"]
    return [
        (lambda: ConsulProvider(url, token=str(uuid.uuid4())), StorageAuthError, "does not know the token"),
        (lambda: ConsulProvider(url, token=""), StorageConfigError, 'members/" { policy = "write" }'),
        (lambda: ConsulProvider(url, token=token, datacenter="x"), StorageConfigError, "knows no datacenter 'x'"),
    ]


def kubernetes_refusals(folder: Path) -> list[Refusal]:
    url, files = os.environ["KUBERNETES_URL"], Path(os.environ["KUBERNETES_FILES"])

    def provider(token: str | None = None, namespace: str = "default") -> KubernetesProvider:
        path = files / "token"
        if token is not None:
            path = folder / f"token-{len(token)}"
            path.write_text(token)
        return KubernetesProvider(url, namespace=namespace, token_path=path, ca_path=files / "ca.crt")

    return [
        (lambda: provider("wrong"), StorageAuthError, "does not accept the token of"),
        (lambda: provider(namespace="kube-system"), StorageConfigError, "needs a Role in namespace 'kube-system'"),
        (
            lambda: provider(os.environ["KUBERNETES_ADMIN_TOKEN"], namespace="missing"),
            StorageConfigError,
            "Is namespace='missing' right",
        ),
    ]


@pytest.mark.skipif(not REGISTRIES, reason="needs `make registries`")
async def test_server_rejections_give_hints(tmp_path: Path):
    refusals = consul_refusals() if "consul" in REGISTRIES else []
    refusals += kubernetes_refusals(tmp_path) if "kubernetes" in REGISTRIES else []
    scene = ProviderScene(factory=None)  # type: ignore[arg-type]

    for create, kind, text in refusals:
        with pytest.raises(kind) as caught:
            await create().start(scene.services("a"))
        assert text in str(caught.value)


@pytest.mark.parametrize("registry", REGISTRIES)
async def test_members_survive_storm_and_cli_finds_them(registry: str):
    """Three processes, no Redis. `storm` kills and freezes them, sometimes two at a time."""
    async with Site(registry, "partition") as site:
        await site.answers(now())
        await storm(site, rounds=4)

        variables = dict(zip(PROGRAM_VARIABLES, (registry, site.cluster), strict=True))
        program = ("--program", "tests.long.registries.member:cluster_to_look_at", "--json", "--timeout", "30")
        outputs = {}
        for command in (("members",), ("where", "pulse/p0"), ("doctor",), ("drain", "a")):
            code, output, errors = await run(*command, *program, **variables)
            assert code == 0, f"{command}: {output}{errors}"
            outputs[command[0]] = json.loads(output)

        assert site.double_activations() == []
    assert {one["id"].partition(".")[0] for one in outputs["members"]} == set(NODES)
    assert outputs["where"]["active"]
    assert outputs["drain"]["left"]
