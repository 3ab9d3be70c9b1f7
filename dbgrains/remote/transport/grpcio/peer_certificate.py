"""Fetches a server's certificate, which grpcio verifies but does not show to clients.

An access policy needs the names in that certificate, so the client first makes a TLS handshake with Python's `ssl`.
That alone would prove nothing about the next connection: an impostor could relay the first one to a real member and
accept the second itself. The gRPC channel is therefore pinned to the fetched certificate, as its only trust anchor.

The extra handshake also explains TLS failures, which grpcio reports without a cause.
"""

import asyncio
import ssl
from dataclasses import dataclass

from dbgrains.errors import ConfigError, UnreachableError
from dbgrains.remote.transport.addresses import split
from dbgrains.remote.transport.certificates import CertificateFiles
from dbgrains.remote.transport.dialing import open_socket
from dbgrains.remote.transport.link_service import unreachable
from dbgrains.remote.transport.peer_names import names_in


@dataclass(frozen=True)
class PeerCertificate:
    """A certificate that was verified against the CA and the expected host name."""

    pem: bytes
    names: tuple[str, ...]


async def fetch_certificate(address: str, files: CertificateFiles, timeout_s: float) -> PeerCertificate:
    """Return the certificate of the server at `address`. Raises UnreachableError if either side rejects the other."""
    try:
        host, port = split(address)
        reader, writer = await asyncio.open_connection(
            sock=await open_socket(host, port, timeout_s=timeout_s),
            ssl=files.current().client,
            server_hostname=files.config.server_name or host,
        )
    except (OSError, ConfigError) as error:
        raise unreachable(address, error) from None
    try:
        session: ssl.SSLObject = writer.get_extra_info("ssl_object")
        # With TLS 1.3 a server rejects a client after the handshake, so wait for its HTTP/2 settings.
        if await reader.read(1):
            pem = ssl.DER_cert_to_PEM_cert(session.getpeercert(binary_form=True) or b"")
            return PeerCertificate(pem.encode(), names_in(session.getpeercert()))
        reason = "it closed the connection"
    except OSError as error:
        reason = str(error)
    finally:
        writer.transport.abort()  # a TLS shutdown would continue in the background, and could outlive the event loop
    raise UnreachableError(
        f"{address} cannot be reached: it does not accept the certificate of this process "
        f"({files.config.certificate_path}): {reason}"
    )
