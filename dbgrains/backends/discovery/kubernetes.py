"""Member discovery through Kubernetes Lease objects.

There is one Lease per member and one for the list: `kubectl get leases -l dbgrains.io/cluster=shop`. `kv_rules`
describes their contents and expiry. Pods are neither read nor changed. Leases have no owner reference, because
Kubernetes would delete a Lease with its pod, and a deleted pod on an unreachable node may still be running.
"""

import importlib
import os
import re
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from dbgrains.backends.discovery.kv_provider import RegistryProvider
from dbgrains.backends.discovery.kv_rules import LIST, Entry
from dbgrains.config.checks import check_installed
from dbgrains.errors import ConfigError, StorageAuthError, StorageConfigError, StorageError, StorageUnavailableError
from dbgrains.remote.transport.certificates import trusting
lazy from dbgrains.backends.discovery.http import HttpApi, HttpResponse

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")

LABEL: Final = "dbgrains.io/cluster"

DATA: Final = "dbgrains.io/data"
"""The annotation that holds an entry's data."""

NAME: Final = "dbgrains.io/name"
"""The annotation that holds an entry's name, because object names cannot contain upper case."""

VERBS: Final = ("list", "create", "update", "delete")
"""The permissions on leases that members need. Clients need only `list`."""

NAMESPACED: Final = "/apis/coordination.k8s.io/v1/namespaces"


class KubernetesProvider(RegistryProvider):
    """A cluster provider that stores the member list in Kubernetes Lease objects.

    In a pod, it needs no arguments: the API address, namespace, token and CA certificate come from the environment and
    the service account. All members of a cluster must use the same `namespace`. The token in `token_path` is reread for
    each request, because Kubernetes rotates it. `ca_path` is the API server's CA certificate.

    Objects are named after the cluster, so its name may contain only `a-z`, `0-9`, `.` and `-`. Network policies must
    let members reach each other and the API server. If members address each other through a headless Service, set
    `publishNotReadyAddresses: true`, because they connect before they are ready.

    The cluster's `LeaseConfig` sets the renewal interval, TTL and timeout.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        namespace: str | None = None,
        token_path: str | Path | None = None,
        ca_path: str | Path | None = None,
    ) -> None:
        super().__init__(LeaseRegistry(url, namespace=namespace, token_path=token_path, ca_path=ca_path))


class LeaseRegistry:
    """A `Registry` on Lease objects. It takes the same arguments as `KubernetesProvider`."""

    def __init__(
        self,
        url: str | None = None,
        *,
        namespace: str | None = None,
        token_path: str | Path | None = None,
        ca_path: str | Path | None = None,
    ) -> None:
        check_installed("KubernetesProvider", "aiohttp", extra="kubernetes")
        # Import now. In `open`, the member is already serving, and the import would block the event loop.
        importlib.import_module("dbgrains.backends.discovery.http")
        self._url = _url_in_pod() if url is None else url.rstrip("/")
        if not re.match(r"https?://[^/@]+(/.*)?$", self._url):
            raise ConfigError(
                "KubernetesProvider: got a url that can't be used; expected https://host:6443 without credentials"
            )
        self._namespace = _namespace_of_pod() if namespace is None else namespace
        self._token_path = Path(token_path or SERVICE_ACCOUNT / "token")
        self._ca_path = Path(ca_path or SERVICE_ACCOUNT / "ca.crt")
        self._leases = f"{NAMESPACED}/{self._namespace}/leases"
        self._cluster = ""
        self._api: HttpApi | None = None

    async def open(self, cluster: str, timeout_s: float) -> None:
        if not re.fullmatch(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?", cluster) or re.search(r"\.[.-]|-\.", cluster):
            raise ConfigError(
                f"cluster name {cluster!r}: KubernetesProvider names objects after it; expected at most 63 of a-z 0-9 "
                ". -, with a letter or digit at both ends and around each dot"
            )
        self._cluster = cluster
        self._api = HttpApi(self._url, timeout_s=timeout_s, headers=self._headers, tls=self._tls())

    async def close(self) -> None:
        api, self._api = self._api, None
        if api is not None:
            await api.close()

    async def read(self) -> Mapping[str, Entry]:
        response = await self._call("GET", self._leases, labelSelector=f"{LABEL}={self._cluster}")
        if not response.is_success:
            raise response.unexpected()
        found = [lease.metadata for lease in response.read(_LeaseList).items]
        return {
            about.annotations[NAME]: Entry(about.version, about.annotations.get(DATA, "").encode())
            for about in found
            if NAME in about.annotations
        }

    async def write(self, name: str, data: bytes, version: str) -> str:
        metadata: dict[str, object] = {
            "name": self._object_name(name),
            "labels": {LABEL: self._cluster},
            "annotations": {NAME: name, DATA: data.decode()},
        }
        lease = {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": metadata,
            "spec": {"holderIdentity": name},
        }
        if version:
            # PUT recreates a deleted Lease even with a resourceVersion. Passing the uid makes that a conflict.
            metadata["uid"], metadata["resourceVersion"] = version.split("/")
            response = await self._call("PUT", f"{self._leases}/{metadata['name']}", lease)
        else:
            response = await self._call("POST", self._leases, lease)
            if response.status == 404:
                reason = response.read(_Status).message
                raise StorageConfigError(f"kubernetes {self._url}: {reason}. Is namespace={self._namespace!r} right?")
        return response.read(_Lease).metadata.version if response.is_success else ""

    async def delete(self, name: str, version: str) -> bool:
        uid, number = version.split("/")
        options = {
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": uid, "resourceVersion": number},
        }
        return (await self._call("DELETE", f"{self._leases}/{self._object_name(name)}", options)).is_success

    async def check_rights(self) -> None:
        """Raise StorageError if the service account lacks a permission that members need. Changes nothing."""
        about = {"namespace": self._namespace, "group": "coordination.k8s.io", "resource": "leases"}
        for verb in VERBS:
            review = {
                "apiVersion": "authorization.k8s.io/v1",
                "kind": "SelfSubjectAccessReview",
                "spec": {"resourceAttributes": {**about, "verb": verb}},
            }
            response = await self._call("POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review)
            if response.is_success and not response.read(_Review).status.allowed:
                raise self._lacks_right(f"the service account may not {verb} leases")

    def _object_name(self, name: str) -> str:
        """The Lease name for an entry. The ULID in a member id is unique without the node name."""
        return f"dbgrains-{self._cluster}" + ("" if name == LIST else f"-{name.rpartition('.')[2].lower()}")

    async def _call(self, method: str, path: str, body: object = None, **query: str) -> HttpResponse:
        if self._api is None:
            raise StorageUnavailableError(f"kubernetes {self._url}: the connection is closed")
        response = await self._api.call(method, path, body, **query)
        if response.status == 401:
            raise StorageAuthError(f"kubernetes {self._url}: it does not accept the token of {self._token_path}")
        if response.status == 403:
            raise self._lacks_right(response.read(_Status).message)
        if not response.is_success and response.status not in (404, 409):
            raise response.unexpected()
        return response

    def _lacks_right(self, reason: str) -> StorageError:
        return StorageConfigError(
            f"kubernetes {self._url}: {reason}. The pod's service account needs a Role in namespace "
            f"{self._namespace!r}: apiGroups coordination.k8s.io, resources leases, verbs {' '.join(VERBS)}; for a "
            "client list"
        )

    def _headers(self) -> Mapping[str, str]:
        try:
            token = self._token_path.read_text(encoding="utf-8").strip()
        except OSError as error:
            raise StorageConfigError(
                f"kubernetes: no token: {error}. Does the pod mount its service account token?"
            ) from error
        return {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def _tls(self) -> ssl.SSLContext | None:
        if not self._url.startswith("https:"):
            return None
        try:
            return trusting(self._ca_path)
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            raise StorageConfigError(f"kubernetes: the CA file {self._ca_path} can't be used: {error}") from error

    def __repr__(self) -> str:
        return f"{self._url}, namespace {self._namespace}"


class _Metadata(msgspec.Struct, frozen=True, rename="camel"):
    uid: str
    resource_version: str
    annotations: dict[str, str] = {}

    @property
    def version(self) -> str:
        """The uid changes when the object is recreated, and the resource version on every update."""
        return f"{self.uid}/{self.resource_version}"


class _Lease(msgspec.Struct, frozen=True):
    metadata: _Metadata


class _LeaseList(msgspec.Struct, frozen=True):
    items: list[_Lease]


class _Allowed(msgspec.Struct, frozen=True):
    allowed: bool


class _Review(msgspec.Struct, frozen=True):
    """The response to a SelfSubjectAccessReview."""

    status: _Allowed


class _Status(msgspec.Struct, frozen=True):
    """The body of an error response."""

    message: str


def _url_in_pod() -> str:
    host = os.environ.get("KUBERNETES_SERVICE_HOST")
    if not host:
        raise ConfigError(
            "KubernetesProvider: KUBERNETES_SERVICE_HOST is not set, so this process is not in a pod. Outside of "
            "Kubernetes give url, namespace, token_path and ca_path"
        )
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def _namespace_of_pod() -> str:
    path = SERVICE_ACCOUNT / "namespace"
    try:
        return path.read_text(encoding="utf-8").strip()
    except OSError as error:
        raise ConfigError(
            f"KubernetesProvider: no namespace: {error}. Give namespace=..., or let the pod mount the token of its "
            "service account"
        ) from error
