"""A real API server accepts the manifests in `deploy/kubernetes`: `make registries ARGS="test kubernetes"`."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

pytestmark = [
    pytest.mark.skipif("KUBERNETES_URL" not in os.environ, reason='needs `make registries ARGS="test kubernetes"`'),
    pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed"),
]

MANIFESTS: Final = Path(__file__).parents[3] / "deploy" / "kubernetes"
NAMESPACE: Final = "site"

RESTRICTED: Final = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
"""Labels of a namespace that refuses pods with more rights than they need."""

STRING: Final = {"type": "string"}
CERTIFICATE: Final = {
    "secretName": STRING, "commonName": STRING, "duration": STRING, "isCA": {"type": "boolean"},
    "dnsNames": {"type": "array", "items": STRING}, "usages": {"type": "array", "items": STRING},
    "issuerRef": {"type": "object", "properties": {"name": STRING, "kind": STRING}},
    "privateKey": {
        "type": "object", "properties": {"algorithm": STRING, "rotationPolicy": STRING, "size": {"type": "integer"}},
    },
}  # fmt: skip
ISSUER: Final = {
    "selfSigned": {"type": "object"},
    "ca": {"type": "object", "properties": {"secretName": STRING}},
}


def kubectl(*arguments: str, document: object = None) -> subprocess.CompletedProcess[str]:
    """Run kubectl as the administrator."""
    files = Path(os.environ["KUBERNETES_FILES"])
    command = [
        "kubectl", "--server", os.environ["KUBERNETES_URL"], "--certificate-authority", str(files / "apiserver.crt"),
        "--token", os.environ["KUBERNETES_ADMIN_TOKEN"], "--namespace", NAMESPACE, *arguments,
    ]  # fmt: skip
    return subprocess.run(
        command, input=json.dumps(document), capture_output=True, text=True, check=False,
        env={**os.environ, "KUBECONFIG": os.devnull, "HOME": str(files)},
    )  # fmt: skip


def definition(kind: str, fields: dict[str, Any]) -> dict[str, Any]:
    """A resource of cert-manager, with the fields that our manifests may use."""
    plural, group = f"{kind.lower()}s", "cert-manager.io"
    schema = {"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        },
    }  # fmt: skip


@pytest.fixture(scope="module", autouse=True)
def site() -> Iterator[None]:
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": RESTRICTED}}
    documents = [namespace, definition("Certificate", CERTIFICATE), definition("Issuer", ISSUER)]
    made = kubectl("apply", "-f", "-", document={"apiVersion": "v1", "kind": "List", "items": documents})
    assert made.returncode == 0, made.stderr
    established = kubectl("wait", "--for=condition=established", "crd", "--all", "--timeout=30s")
    assert established.returncode == 0, established.stderr
    yield
    kubectl("delete", "crd", "--all")


@pytest.mark.parametrize("variant", ["base", "tls", "autoscaling"])
def test_api_server_accepts_manifests(variant: str):
    """Unknown fields are errors. A namespace for restricted pods warns of each right that they don't need."""
    arguments = ("apply", "--server-side", "--dry-run=server", "--validate=strict", "-k", str(MANIFESTS / variant))

    applied = kubectl(*arguments)

    assert (applied.returncode, applied.stderr) == (0, "")
    kinds = {line.partition("/")[0].partition(".")[0] for line in applied.stdout.splitlines()}
    assert {"deployment", "statefulset", "poddisruptionbudget", "networkpolicy", "rolebinding"} <= kinds
    assert ("certificate" in kinds) == (variant == "tls")
    assert ("horizontalpodautoscaler" in kinds) == (variant == "autoscaling")


@pytest.mark.parametrize("variant", ["base", "tls"])
def test_pods_meet_restricted_policy(variant: str):
    rendered = kubectl("kustomize", str(MANIFESTS / variant))
    workloads = [one for one in yaml.safe_load_all(rendered.stdout) if one["kind"] in ("Deployment", "StatefulSet")]

    for workload in workloads:
        spec = workload["spec"]["template"]["spec"]
        claims = workload["spec"].get("volumeClaimTemplates", ())  # a StatefulSet makes volumes of them
        spec["volumes"] = [
            *spec.get("volumes", ()),
            *({"name": one["metadata"]["name"], "emptyDir": {}} for one in claims),
        ]
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "one"}, "spec": spec}
        made = kubectl("create", "--dry-run=server", "-f", "-", document=pod)
        assert (made.returncode, made.stderr) == (0, "")
    assert len(workloads) == 2
