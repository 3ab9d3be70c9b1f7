"""Real registries on loopback: a Consul agent, and a Kubernetes API server with its etcd.

They are built from their Go modules, because there are no packages of them that could be installed; the versions are in
the go.mod files beside this one. That takes long, and happens once per machine and version.

    with Consul() as consul:
        provider = ConsulProvider(consul.url, token=MEMBER)

Members get the permissions defined in `deploy`, and no others. Nothing here connects to another machine, except Go
when it gets modules.
"""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self
from urllib.error import HTTPError, URLError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from dbgrains.testing.redis_server import DIES_WITH_US, EmbeddedRedis, free_port

HERE: Final = Path(__file__).parent
DEPLOY: Final = HERE.parents[2] / "deploy"

PROGRAMS: Final = Path(os.environ.get("DBGRAINS_SERVERS", Path.home() / ".cache" / "dbgrains-servers")) / "bin"
"""Where the programs are kept that were built."""

ADMIN: Final = "00000000-0000-0000-0000-000000000001"
"""Token of the administrator of each server."""

MEMBER: Final = "11111111-0000-0000-0000-000000000000"
"""Token of the members in Consul, with the policy of deploy/consul.hcl."""

NAMESPACE: Final = "default"

READY_S: Final = 120.0
READY_POLL_S: Final = 0.1
CALL_TIMEOUT_S: Final = 10.0


class ServerError(Exception):
    """A server can't be built, started or asked."""


# --- building -------------------------------------------------------------------------------------------------


def build(folder: str, name: str, module: str, package: str, flags: Callable[[str], str] = lambda version: "") -> Path:
    """The program `name`, built from `package` if it is not there yet. `flags(version)` are for the linker."""
    if shutil.which("go") is None:
        raise ServerError(f"{name} is built with Go, which is not installed")
    source = HERE / folder
    asked = subprocess.run(
        ["go", "list", "-m", "-f", "{{.Version}}", module], cwd=source, capture_output=True, text=True, check=False
    )
    if asked.returncode:
        raise ServerError(f"{name}: its version is unknown: {asked.stderr}")
    version = asked.stdout.strip()
    program = PROGRAMS / f"{name}-{version}"
    if program.exists():
        return program
    print(f"building {name} {version}, which may take 20 minutes the first time", flush=True)
    PROGRAMS.mkdir(parents=True, exist_ok=True)
    unfinished = PROGRAMS / f".{name}-{os.getpid()}"
    command = ["go", "build", "-trimpath", "-buildvcs=false", "-ldflags", f"-s -w {flags(version)}", "-o", unfinished]
    done = subprocess.run([*command, package], cwd=source, env={**os.environ, "CGO_ENABLED": "0"}, check=False)
    if done.returncode:
        raise ServerError(f"{name} {version} can't be built, see above")
    unfinished.rename(program)
    return program


def build_consul() -> Path:
    module = "github.com/hashicorp/consul"
    return build("consul", "consul", module, module)


def build_etcd() -> Path:
    module = "go.etcd.io/etcd/server/v3"
    return build("kubernetes", "etcd", module, module)


def build_api_server() -> Path:
    def flags(version: str) -> str:
        names = {"gitVersion": version, "gitMajor": "1", "gitMinor": version.split(".")[1]}
        return " ".join(f"-X k8s.io/component-base/version.{name}={value}" for name, value in names.items())

    return build("kubernetes", "kube-apiserver", "k8s.io/kubernetes", "k8s.io/kubernetes/cmd/kube-apiserver", flags)


# --- processes ------------------------------------------------------------------------------------------------


class Program:
    """A server process, which dies with this one."""

    def __init__(self, folder: Path, program: Path, *arguments: str) -> None:
        self._log = folder / f"{program.name}.log"
        self._command = ["/bin/sh", "-c", DIES_WITH_US, str(program), *arguments]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, is_ready: Callable[[], object]) -> None:
        """Start it, and wait until `is_ready` does not raise."""
        with self._log.open("ab") as output:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env={**os.environ, "CHECKPOINT_DISABLE": "1"},  # Consul must not ask for newer versions
            )
        deadline = time.monotonic() + READY_S
        while True:
            try:
                is_ready()
            except ServerError as error:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    end = "\n".join(self._log.read_text(errors="replace").splitlines()[-20:])
                    self.kill()
                    raise ServerError(f"{self._log.stem} does not start: {error}\n{end}") from error
                time.sleep(READY_POLL_S)
            else:
                return

    def kill(self) -> None:
        """Kill the server, if it is running."""
        if self._process is not None:
            self._process.kill()
            self._process.communicate(b"\n")  # also ends the child that watches this process
            self._process = None

    def pause(self) -> None:
        """Freeze the server: connections stay open, but get no responses."""
        os.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self.pid, signal.SIGCONT)

    @property
    def pid(self) -> int:
        if self._process is None:
            raise ServerError(f"{self._log.stem} does not run")
        return self._process.pid


class RealRegistry:
    """A registry with its data in a folder of its own. Use it by `with`."""

    variables: Mapping[str, str]
    """How tests find it: variables for the environment of pytest."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="dbgrains-registry-"))

    def __enter__(self) -> Self:
        try:
            self.start()
            self.prepare()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    def start(self) -> None:
        """Start the server, or restart it with its existing data."""
        raise NotImplementedError

    def prepare(self) -> None:
        """Grant members their permissions."""
        raise NotImplementedError

    def kill(self) -> None:
        raise NotImplementedError

    def forget(self) -> None:
        """Delete all data while the server is stopped. `prepare` then restores the members' permissions."""
        raise NotImplementedError

    def pause(self) -> None:
        """Freeze the server: connections stay open, but get no responses."""
        raise NotImplementedError

    def resume(self) -> None:
        raise NotImplementedError

    @property
    def pids(self) -> Sequence[int]:
        """The server's processes, for measuring their resource usage."""
        raise NotImplementedError


# --- Consul ---------------------------------------------------------------------------------------------------


class Consul(RealRegistry):
    """One Consul server. Without a token nobody may do anything."""

    def __init__(self) -> None:
        program = build_consul()
        super().__init__()
        http, server, lan, wan = free_ports(4)
        self.url = f"http://127.0.0.1:{http}"
        settings = {
            "server": True,
            "bootstrap_expect": 1,
            "data_dir": str(self.folder / "data"),
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": {
                "http": http, "server": server, "serf_lan": lan, "serf_wan": wan,
                "dns": -1, "https": -1, "grpc": -1, "grpc_tls": -1,
            },
            "performance": {"raft_multiplier": 1},
            "connect": {"enabled": False},
            "disable_update_check": True,
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "tokens": {"initial_management": ADMIN, "agent": ADMIN},
            },
        }  # fmt: skip
        (self.folder / "consul.json").write_text(json.dumps(settings))
        self._agent = Program(self.folder, program, "agent", "-config-file", str(self.folder / "consul.json"))

    @property
    def variables(self) -> Mapping[str, str]:  # type: ignore[override]
        return {"CONSUL_URL": self.url, "CONSUL_TOKEN": MEMBER, "CONSUL_ADMIN_TOKEN": ADMIN}

    def start(self) -> None:
        self._agent.start(lambda: self.ask("kv/ready", b"yes"))

    def prepare(self) -> None:
        rules = (DEPLOY / "consul.hcl").read_text()
        self.ask("acl/policy", json.dumps({"Name": "dbgrains", "Rules": rules}).encode())
        self.ask("acl/token", json.dumps({"SecretID": MEMBER, "Policies": [{"Name": "dbgrains"}]}).encode())

    def ask(self, path: str, body: bytes) -> Any:
        """Call the API as the administrator."""
        return call("PUT", f"{self.url}/v1/{path}", body, {"X-Consul-Token": ADMIN})

    def kill(self) -> None:
        self._agent.kill()

    def forget(self) -> None:
        shutil.rmtree(self.folder / "data")

    def pause(self) -> None:
        self._agent.pause()

    def resume(self) -> None:
        self._agent.resume()

    @property
    def pids(self) -> Sequence[int]:
        return [self._agent.pid]


# --- Kubernetes -----------------------------------------------------------------------------------------------


class Kubernetes(RealRegistry):
    """An API server with its etcd. There are no nodes, so no pod ever runs.

    `folder` has what a pod finds of its service account: token, ca.crt and namespace.
    """

    def __init__(self) -> None:
        etcd, api_server = build_etcd(), build_api_server()
        super().__init__()
        client, peer, port = free_ports(3)
        self.url = f"https://127.0.0.1:{port}"
        self._etcd_url = f"http://127.0.0.1:{client}"
        peer_url = f"http://127.0.0.1:{peer}"
        self._etcd = Program(
            self.folder, etcd,
            "--data-dir", str(self.folder / "etcd"), "--unsafe-no-fsync",
            "--listen-client-urls", self._etcd_url, "--advertise-client-urls", self._etcd_url,
            "--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url,
            "--initial-cluster", f"default={peer_url}",
        )  # fmt: skip
        key = self.folder / "accounts.key"
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        (self.folder / "tokens.csv").write_text(f"{ADMIN},admin,1,system:masters\n")
        self._api_server = Program(
            self.folder, api_server,
            "--etcd-servers", self._etcd_url, "--secure-port", str(port), "--cert-dir", str(self.folder),
            "--bind-address", "127.0.0.1", "--advertise-address", "127.0.0.1", "--endpoint-reconciler-type", "none",
            "--service-cluster-ip-range", "10.0.0.0/24",
            "--service-account-issuer", "https://kubernetes.default.svc",
            "--service-account-key-file", str(key), "--service-account-signing-key-file", str(key),
            "--token-auth-file", str(self.folder / "tokens.csv"),
            "--authorization-mode", "RBAC", "--disable-admission-plugins", "ServiceAccount",
        )  # fmt: skip

    @property
    def variables(self) -> Mapping[str, str]:  # type: ignore[override]
        return {"KUBERNETES_URL": self.url, "KUBERNETES_FILES": str(self.folder), "KUBERNETES_ADMIN_TOKEN": ADMIN}

    def start(self) -> None:
        self._etcd.start(lambda: call("GET", f"{self._etcd_url}/health"))
        self._api_server.start(lambda: self.ask("GET", f"/api/v1/namespaces/{NAMESPACE}"))

    def prepare(self) -> None:
        self.apply(DEPLOY / "kubernetes" / "base" / "members.yaml")
        (self.folder / "token").write_text(self.token_of("dbgrains"))
        (self.folder / "namespace").write_text(NAMESPACE)
        shutil.copy(self.folder / "apiserver.crt", self.folder / "ca.crt")

    def apply(self, manifest: Path) -> None:
        """Create the objects of a manifest."""
        for document in re.split(r"^---$", manifest.read_text(), flags=re.MULTILINE):
            version, kind = (
                re.findall(rf"^{name}: (\S+)", document, re.MULTILINE)[0] for name in ("apiVersion", "kind")
            )
            group = "api" if version == "v1" else "apis"
            path = f"/{group}/{version}/namespaces/{NAMESPACE}/{kind.lower()}s"
            self.ask("POST", path, document.encode(), content_type="application/yaml")

    def token_of(self, account: str) -> str:
        """A new token for a service account."""
        path = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts/{account}/token"
        made = self.ask("POST", path, b'{"spec": {"expirationSeconds": 86400}}')
        return str(made["status"]["token"])

    def ask(self, method: str, path: str, body: bytes | None = None, *, content_type: str = "application/json") -> Any:
        """Call the API as the administrator."""
        headers = {"Authorization": f"Bearer {ADMIN}", "Content-Type": content_type, "Accept": "application/json"}
        return call(method, self.url + path, body, headers, authority=self.folder / "apiserver.crt")

    def kill(self) -> None:
        self._api_server.kill()
        self._etcd.kill()

    def forget(self) -> None:
        shutil.rmtree(self.folder / "etcd")

    def pause(self) -> None:
        self._api_server.pause()

    def resume(self) -> None:
        self._api_server.resume()

    @property
    def pids(self) -> Sequence[int]:
        return [self._api_server.pid, self._etcd.pid]


# --- to compare -----------------------------------------------------------------------------------------------


class Redis(RealRegistry):
    """The Redis with the list of `RedisProvider`."""

    def __init__(self) -> None:
        super().__init__()
        self._server = EmbeddedRedis(persistent=True)

    @property
    def variables(self) -> Mapping[str, str]:  # type: ignore[override]
        return {"REGISTRY_REDIS_URL": self._server.url}

    def start(self) -> None:
        self._server.start()

    def prepare(self) -> None:
        """Do nothing: everybody has all rights."""

    def close(self) -> None:
        self._server.close()
        super().close()

    def kill(self) -> None:
        self._server.kill()

    def forget(self) -> None:
        self._server.close()

    def pause(self) -> None:
        self._server.pause()

    def resume(self) -> None:
        self._server.resume()

    @property
    def pids(self) -> Sequence[int]:
        return [self._server.pid]


REGISTRIES: Final[Mapping[str, type[RealRegistry]]] = {"consul": Consul, "kubernetes": Kubernetes, "redis": Redis}


def call(
    method: str,
    url: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    *,
    authority: Path | None = None,
) -> Any:
    """Call one of these servers, and return its JSON. Raise ServerError if the request fails."""
    try:
        context = ssl.create_default_context(cafile=authority) if authority is not None else None
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
        with opener.open(Request(url, body, dict(headers or {}), method=method), timeout=CALL_TIMEOUT_S) as answer:
            return json.loads(answer.read() or b"null")
    except HTTPError as error:
        raise ServerError(f"{method} {url}: {error.code}: {error.read().decode(errors='replace'):.500}") from error
    except (URLError, OSError, ValueError) as error:
        raise ServerError(f"{method} {url}: {error}") from error


def free_ports(count: int) -> Sequence[int]:
    """Different ports that are free now. No connection gets them while their server is down."""
    found: set[int] = set()
    while len(found) < count:
        found.add(free_port())
    return list(found)
