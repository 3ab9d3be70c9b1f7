"""Certificate files for members that use TLS, and peers that abort their handshakes."""

import asyncio
import random
import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from dbgrains.config import TlsConfig
from dbgrains.remote.transport.certificates import client_context

PATIENCE_S = 0.02
"""The longest wait before a peer aborts. A handshake takes a few milliseconds, so some complete."""


def tls(directory: Path, authority: trustme.CA, name: str = "member", **options: object) -> TlsConfig:
    """A certificate for this machine, and the names of its files."""
    directory.mkdir(exist_ok=True)
    config = files_in(directory, name, **options)
    write(config, authority)
    return config


def files_in(directory: Path, name: str = "member", **options: object) -> TlsConfig:
    """The names of files that `tls` has written."""
    return TlsConfig(
        certificate_path=str(directory / f"{name}.cert.pem"),
        key_path=str(directory / f"{name}.key.pem"),
        ca_path=str(directory / f"{name}.ca.pem"),
        **options,  # type: ignore[arg-type]
    )


def write(config: TlsConfig, authority: trustme.CA, *names: str, **options: object) -> None:
    """Write another certificate to the files, as a renewal does."""
    certificate = authority.issue_cert(*(names or ("127.0.0.1", "localhost")), **options)  # type: ignore[arg-type]
    Path(config.certificate_path).write_bytes(b"".join(pem.bytes() for pem in certificate.cert_chain_pems))
    certificate.private_key_pem.write_to_path(config.key_path)
    authority.cert_pem.write_to_path(config.ca_path)


def write_without_key_identifiers(config: TlsConfig) -> None:
    """Write a certificate and its CA as Kubernetes creates them on Amazon EKS."""
    now, day = datetime.now(UTC), timedelta(days=1)
    authority_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    authority, member = (
        x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)]) for name in ("kubernetes", "kube-apiserver")
    )

    def signed(subject: x509.Name, public_key: ec.EllipticCurvePublicKey, extension: x509.ExtensionType) -> bytes:
        made = x509.CertificateBuilder(
            authority, subject, public_key, x509.random_serial_number(), now - day, now + day
        )
        made = made.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        return made.sign(authority_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    names = x509.SubjectAlternativeName([x509.DNSName("localhost"), x509.IPAddress(ip_address("127.0.0.1"))])
    Path(config.ca_path).write_bytes(
        signed(authority, authority_key.public_key(), x509.BasicConstraints(ca=True, path_length=None))
    )
    Path(config.certificate_path).write_bytes(signed(member, key.public_key(), names))
    Path(config.key_path).write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


async def break_off(host: str, port: int, config: TlsConfig, draw: random.Random, *, pause_s: float = 0.0) -> None:
    """Connect and abort until cancelled, like members that crash and probes that time out."""
    context = client_context(config)
    while True:
        try:
            async with asyncio.timeout(draw.uniform(0.0, PATIENCE_S)):
                _, writer = await asyncio.open_connection(host, port, ssl=context)
        except OSError, TimeoutError, RuntimeError, ssl.SSLError:  # asyncio's TLS may find its transport closed
            pass
        else:
            writer.transport.abort()
        await asyncio.sleep(pause_s)
