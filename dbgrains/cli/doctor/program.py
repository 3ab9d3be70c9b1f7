"""Check an application's settings: `dbgrains doctor --program shop:cluster`, run where its members run.

An in-memory TLS handshake with the application's own certificate finds errors that would make other members reject it.
"""

import os
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from dbgrains.backends.redis.client.url import Deployment
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.cli.doctor.container import PLATFORMS
from dbgrains.cli.doctor.finding import Finding
from dbgrains.cluster.cluster import Cluster
from dbgrains.config import RemoteConfig, TlsConfig
from dbgrains.errors import ConfigError
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.remote.transport.addresses import is_loopback
from dbgrains.remote.transport.certificates import CertificateFiles

RENEW_DAYS: Final = 7

_HANDSHAKE_ROUNDS: Final = 3


def redis_of(cluster: Cluster) -> Iterator[Deployment]:
    """Yield the Redis deployments that hold the application's leases and membership list."""
    if isinstance(cluster.lookup, DbIdentityLookup) and isinstance(cluster.lookup.storage, RedisIdentityStorage):
        yield cluster.lookup.storage.deployment
    if isinstance(cluster.provider, RedisProvider):
        yield cluster.provider.deployment


def examine_settings(remote: RemoteConfig) -> list[Finding]:
    """Check the advertised address and the certificate."""
    host = remote.advertised_host or remote.host
    found = [_address(host)]
    if remote.tls is not None:
        found.append(_certificate(remote.tls, remote.tls.server_name or host))
    elif not is_loopback(host):
        found.append(Finding("certificate", "ok", "none: restrict the member port to a trusted network"))
    return found


def _address(host: str) -> Finding:
    check = "member address"
    if is_loopback(host):
        others = next((others for variable, others in PLATFORMS.items() if variable in os.environ), None)
        if others is None:
            return Finding(check, "ok", f"{host}: for members of this machine")
        advice = "set RemoteConfig.host to an address that they can reach"
        return Finding(check, "problem", f"{host}: other {others} can't reach it", advice)
    try:
        socket.getaddrinfo(host, None)
    except socket.gaierror as error:
        advice = "set RemoteConfig.advertised_host to a name or an address that the other members can resolve"
        return Finding(check, "problem", f"{host}: {error.strerror}", advice)
    return Finding(check, "ok", host)


def _certificate(tls: TlsConfig, name: str) -> Finding:
    """Verify the certificate in the same way as other members do."""
    check = "certificate"
    try:
        certificates = CertificateFiles(tls).current()
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        accepting = certificates.server.wrap_bio(to_server, to_client, server_side=True)
        connecting = certificates.client.wrap_bio(to_client, to_server, server_hostname=name)
        for _ in range(_HANDSHAKE_ROUNDS):
            for end in (connecting, accepting):
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
    except ConfigError as error:
        return Finding(check, "problem", str(error), "members cannot start with it")
    except ssl.SSLError as error:
        reason = getattr(error, "verify_message", "") or error.reason or str(error)
        advice = f"it must name {name!r} (TlsConfig.server_name), allow server and client use, and chain to tls.ca_path"
        return Finding(check, "problem", f"{tls.certificate_path}: other members reject it: {reason}", advice)
    ends = str((connecting.getpeercert() or {}).get("notAfter", ""))
    if ssl.cert_time_to_seconds(ends) - time.time() < RENEW_DAYS * 86_400:
        advice = "renew it: members read the new file without a restart"
        return Finding(check, "warning", f"{tls.certificate_path} expires at {ends}", advice)
    return Finding(check, "ok", f"for {name!r} until {ends}")
