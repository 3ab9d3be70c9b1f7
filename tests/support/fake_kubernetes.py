"""A fake of the Kubernetes Lease API that `KubernetesProvider` uses, for tests without an API server.

    async with FakeKubernetes(directory) as kubernetes:
        provider = kubernetes.provider()

It passes the same provider conformance suites as a real API server.
"""

import ssl
import uuid
from pathlib import Path
from typing import Any, Final

from aiohttp import web

from dbgrains.backends.discovery.kubernetes import KubernetesProvider
from dbgrains.testing.fake_server import FakeServer

TOKEN: Final = "token of the service account"

VERBS: Final = frozenset({"list", "create", "update", "delete"})


class FakeKubernetes(FakeServer):
    """A fake API server for the Leases of one namespace. It writes the service account token into `folder`.

    `verbs` holds the RBAC verbs that the service account may use. Tests may change it.
    """

    def __init__(self, folder: Path, *, namespace: str = "default", tls: ssl.SSLContext | None = None) -> None:
        super().__init__(tls=tls)
        self.namespace = namespace
        self.verbs = VERBS
        self.token_path = folder / "token"
        self.token_path.write_text(TOKEN, encoding="utf-8")
        self._version = 100

    def provider(self) -> KubernetesProvider:
        return KubernetesProvider(self.url, namespace=self.namespace, token_path=self.token_path)

    def routes(self) -> list[web.RouteDef]:
        path = "/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"
        return [
            web.get(path, self._list),
            web.post(path, self._create),
            web.put(path + "/{name}", self._replace),
            web.delete(path + "/{name}", self._delete),
            web.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", self._review),
        ]

    def evict(self, cluster: str, member_id: str) -> None:
        label = "dbgrains.io/cluster"
        [name] = [
            name
            for name, lease in self.entries.items()
            if lease["spec"]["holderIdentity"] == member_id and lease["metadata"]["labels"][label] == cluster
        ]
        del self.entries[name]

    def _rejection(self, request: web.Request, verb: str) -> web.Response | None:
        """Return the error response for a request, or None to serve it."""
        if request.headers.get("Authorization") != f"Bearer {TOKEN}":
            return _status(401, "Unauthorized")
        # Only `create` reports an unknown namespace. A listing of it, for example, is just empty.
        if request.match_info["namespace"] != self.namespace and verb != "create":
            return None
        if verb not in self.verbs:
            user = f"system:serviceaccount:{self.namespace}:dbgrains"
            forbidden = f'leases.coordination.k8s.io is forbidden: User "{user}" cannot {verb} resource "leases"'
            return _status(403, forbidden)
        if request.match_info["namespace"] != self.namespace:
            return _status(404, f'namespaces "{request.match_info["namespace"]}" not found')
        return None

    async def _list(self, request: web.Request) -> web.Response:
        if (rejection := self._rejection(request, "list")) is not None:
            return rejection
        label, _, value = request.query["labelSelector"].partition("=")
        is_here = request.match_info["namespace"] == self.namespace
        items = [lease for lease in self.entries.values() if lease["metadata"]["labels"].get(label) == value]
        return web.json_response({"kind": "LeaseList", "items": items if is_here else []})

    async def _create(self, request: web.Request) -> web.Response:
        if (rejection := self._rejection(request, "create")) is not None:
            return rejection
        lease = await request.json()
        if lease["metadata"]["name"] in self.entries:
            return _status(409, "AlreadyExists")
        return self._store(lease)

    async def _replace(self, request: web.Request) -> web.Response:
        if (rejection := self._rejection(request, "update")) is not None:
            return rejection
        lease = await request.json()
        old = self.entries.get(request.match_info["name"])
        metadata = lease["metadata"]
        if old is None:  # recreate it, unless the request names a deleted UID
            return _status(409, "Conflict") if "uid" in metadata else self._store(lease)
        for precondition in ("uid", "resourceVersion"):  # a request may omit either
            stored = old["metadata"][precondition]
            if stored != metadata.get(precondition, stored):
                return _status(409, "Conflict")
        return self._store(lease)

    async def _delete(self, request: web.Request) -> web.Response:
        if (rejection := self._rejection(request, "delete")) is not None:
            return rejection
        options = await request.json()
        old = self.entries.get(request.match_info["name"])
        if old is None:
            return _status(404, "NotFound")
        if any(old["metadata"][name] != value for name, value in options["preconditions"].items()):
            return _status(409, "Conflict")
        del self.entries[request.match_info["name"]]
        return _status(200, "")

    async def _review(self, request: web.Request) -> web.Response:
        """Handle a SelfSubjectAccessReview."""
        wanted = (await request.json())["spec"]["resourceAttributes"]
        allowed = wanted["namespace"] == self.namespace and wanted["verb"] in self.verbs
        return web.json_response({"status": {"allowed": allowed}}, status=201)

    def _store(self, lease: dict[str, Any]) -> web.Response:
        name = lease["metadata"]["name"]
        old = self.entries.get(name)
        uid = old["metadata"]["uid"] if old else str(uuid.uuid4())
        version = old["metadata"]["resourceVersion"] if old else ""
        new = lease | {"metadata": lease["metadata"] | {"uid": uid, "resourceVersion": version}}
        if new != old:  # an identical update keeps the version
            self._version += 1
            new["metadata"]["resourceVersion"] = str(self._version)
        self.entries[name] = new
        return web.json_response(new, status=200 if old else 201)


def _status(code: int, message: str) -> web.Response:
    return web.json_response({"kind": "Status", "code": code, "message": message}, status=code)
