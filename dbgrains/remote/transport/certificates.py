"""Loads and validates the TLS certificates, and reloads them when the files change.

The connecting side checks the files before each connection, and the listening side several times a second. Open streams
are unaffected. A set that is half-written, inconsistent or outside its validity period is rejected and logged, and the
previous set stays in use: a renewal must never take a member down.
"""

import ssl
import stat
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dbgrains.config import TlsConfig
from dbgrains.errors import ConfigError
from dbgrains.logs.logger import get_logger

_FIELDS: Final = ("certificate_path", "key_path", "ca_path")

_VALIDITY_ERRORS: Final = (9, 10)
"""Error codes of OpenSSL: not yet valid, expired."""

_IGNORE_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python has no name for."""

POLL_INTERVAL_S: Final = 0.1
"""Interval at which a listener checks the files, with three `stat` calls."""

RENEWING_S: Final = 3 * POLL_INTERVAL_S
"""The delay before the one retry of a connection that TLS rejected. When all members switch to a new CA, one may load
it before another.
"""

RETRY_REJECTED_S: Final = 10.0
"""Interval at which rejected files are reread even if they have not changed."""

WRITING_S: Final = 0.1
"""Files that are unchanged for this long are assumed to be completely written."""

READS_MAX: Final = 50

_HANDSHAKE_ROUNDS: Final = 3

type Stamps = tuple[tuple[int, int, int], ...]
"""Each file's modification time, size and inode, to detect a replacement."""

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Certificates:
    """A consistent certificate, key and CA, as PEM and as SSL contexts."""

    certificate: bytes
    key: bytes
    ca: bytes
    client: ssl.SSLContext = field(repr=False, compare=False)

    server: ssl.SSLContext = field(repr=False, compare=False)


class CertificateFiles:
    """The files that a `TlsConfig` names, and the latest usable set read from them."""

    def __init__(self, config: TlsConfig) -> None:
        """Raises a ConfigError that names the file if they are unusable."""
        self.config = config
        self._stamp, self._current = self._read_first()
        """The files' stamps at the last read, and the set in use."""
        self._rejection: str | None = None
        """The reason why the files' current content is not in use."""
        self._retry_at = 0.0

    def current(self) -> Certificates:
        """The latest usable set. Reloads the files if they have changed."""
        try:
            stamp = self._stamps()
            is_known = stamp == self._stamp
            if is_known and (self._rejection is None or time.monotonic() < self._retry_at):
                return self._current
            self._stamp = stamp
            current = _read(self.config)
        except _BeingReplacedError:
            self._stamp = ()  # reread next time, even if the stamps are unchanged
            return self._current
        except ConfigError as error:
            self._retry_at = time.monotonic() + RETRY_REJECTED_S  # a certificate that isn't yet valid may become so
            if str(error) != self._rejection:
                self._rejection = str(error)
                log.warning("new certificates cannot be used, keeping the old ones", reason=self._rejection)
            return self._current
        self._rejection = None
        if current != self._current:
            self._current = current
            log.info("certificates reloaded", certificate=self.config.certificate_path)
        return current

    def _read_first(self) -> tuple[Stamps, Certificates]:
        """Read the files at startup. If they are being replaced, wait for that to finish."""
        reads = 0
        while True:
            reads += 1
            stamps = self._stamps()
            try:
                return stamps, _read(self.config)
            except ConfigError as error:
                time.sleep(WRITING_S)
                is_being_replaced = isinstance(error, _BeingReplacedError) or self._stamps() != stamps
                if not is_being_replaced or reads == READS_MAX:
                    raise

    def _stamps(self) -> Stamps:
        return tuple(_stamp(f"tls.{name}", getattr(self.config, name)) for name in _FIELDS)


def own_certificate(config: TlsConfig) -> Mapping[str, object] | None:
    """This process's certificate, in the format of `getpeercert()`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(config.certificate_path, config.key_path, password="")
    return _handshake_with_itself(config, context, _IGNORE_TIME)


def trusting(ca_path: str | Path | None, purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH) -> ssl.SSLContext:
    """An SSL context that trusts the CAs in `ca_path`, or the system's CAs for None.

    Python by default rejects CAs that omit fields required by RFC 5280, such as that of Kubernetes on Amazon EKS. This
    context accepts them, as other software does.
    """
    context = ssl.create_default_context(purpose, cafile=ca_path)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def client_context(config: TlsConfig) -> ssl.SSLContext:
    return _with_own_certificate(trusting(config.ca_path), config)


def server_context(config: TlsConfig) -> ssl.SSLContext:
    context = trusting(config.ca_path, ssl.Purpose.CLIENT_AUTH)
    if config.require_peer_certificate:
        context.verify_mode = ssl.CERT_REQUIRED
    return _with_own_certificate(context, config)


def _with_own_certificate(context: ssl.SSLContext, config: TlsConfig) -> ssl.SSLContext:
    context.load_cert_chain(config.certificate_path, config.key_path, password="")
    context.set_alpn_protocols(["h2"])
    return context


class _BeingReplacedError(ConfigError):
    """The files changed while they were being validated."""


def _read(config: TlsConfig) -> Certificates:
    """Read and validate a set. The `ssl` module loads only files, so check that they did not change in between."""
    contents = _contents(config)
    try:
        _check(config)
        certificates = Certificates(*contents, client_context(config), server_context(config))
    except ssl.SSLError as error:
        raise ConfigError(f"tls: {config.certificate_path} cannot be checked: {error.reason or error}") from None
    if _contents(config) != contents:
        raise _BeingReplacedError(f"tls: {config.certificate_path}, its key or its CA file changed while it was read")
    return certificates


def _contents(config: TlsConfig) -> tuple[bytes, bytes, bytes]:
    certificate, key, ca = (_content(f"tls.{name}", getattr(config, name)) for name in _FIELDS)
    return certificate, key, ca


def _check(config: TlsConfig) -> None:
    try:
        trusting(config.ca_path)
    except ssl.SSLError as error:
        raise ConfigError(f"tls.ca_path: {config.ca_path} holds no usable PEM certificate ({error.reason})") from None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(config.certificate_path, config.key_path, password="")
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise ConfigError(
                f"tls.key_path: private key {config.key_path} does not match certificate {config.certificate_path}"
            ) from None
        raise ConfigError(
            f"tls: {config.certificate_path} and {config.key_path} are not a usable PEM certificate and private key "
            f"({error.reason or error})"
        ) from None
    _check_validity(config, context)
    _check_permissions(config)


def _check_validity(config: TlsConfig, server: ssl.SSLContext) -> None:
    """Reject a certificate that is expired or not yet valid. Otherwise every peer would, with a less clear error."""
    try:
        _handshake_with_itself(config, server, 0)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in _VALIDITY_ERRORS:
            found = _handshake_with_itself(config, server, _IGNORE_TIME) or {}
            raise ConfigError(
                f"tls.certificate_path: {config.certificate_path}: {error.verify_message}; it is valid from "
                f"{found.get('notBefore')} to {found.get('notAfter')}"
            ) from None


def _handshake_with_itself(config: TlsConfig, server: ssl.SSLContext, flags: int) -> Mapping[str, object] | None:
    """Verify the certificate in an in-memory handshake, as its own CA. The `ssl` module has no other public way to
    check its dates.
    """
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.load_verify_locations(cafile=config.certificate_path)
    client.verify_flags |= ssl.VerifyFlags(ssl.VERIFY_X509_PARTIAL_CHAIN | flags)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    connecting = client.wrap_bio(to_client, to_server)
    for _ in range(_HANDSHAKE_ROUNDS):
        for end in (connecting, accepting):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return connecting.getpeercert()


def _check_permissions(config: TlsConfig) -> None:
    if Path(config.key_path).stat().st_mode & stat.S_IROTH:
        log.warning("private key is readable by all users of this machine", key=config.key_path)


def _content(field: str, path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise ConfigError(f"{field}: {path} cannot be read: {error.strerror}") from None


def _stamp(field: str, path: str) -> tuple[int, int, int]:
    try:
        status = Path(path).stat()
    except OSError as error:
        raise ConfigError(f"{field}: {path} cannot be read: {error.strerror}") from None
    return status.st_mtime_ns, status.st_size, status.st_ino
