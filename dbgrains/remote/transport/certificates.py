"""Certificates of the member port: read from files, checked, and read again when the files change.

The connecting side checks the files before each connection, the listening side several times a second. Open streams are
left alone. A set is refused if it is half-written, doesn't fit together or is out of its time. Then the log says so,
and the previous set stays in use: a renewal must never take a member down.
"""

from __future__ import annotations

import ssl
import stat
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeAlias

from dbgrains.config import TlsConfig
from dbgrains.errors import ConfigError
from dbgrains.logger import get_logger

_FIELDS: Final = ("certificate_path", "key_path", "ca_path")

_VALIDITY_ERRORS: Final = (9, 10)
"""Error codes of OpenSSL: not yet valid, expired."""

_IGNORE_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python has no name for."""

STRICT: Final = ssl.VERIFY_X509_STRICT
"""Refuses certificates that don't tell everything that RFC 5280 demands. Python sets it by default from 3.13 on."""

LOOK_INTERVAL_S: Final = 0.1
"""Pause between two checks of a listening side, each of which calls `stat` three times."""

RENEWING_S: Final = 3 * LOOK_INTERVAL_S
"""A connection that TLS refuses is tried once more after this time: when all members get certificates of a new
authority, one may see them sooner than another."""

LOOK_AGAIN_S: Final = 10.0
"""Pause after which refused files are read again, even if they haven't changed."""

WRITING_S: Final = 0.1
"""Files that haven't changed for this time are not being written."""

READS_MAX: Final = 50

_HANDSHAKE_ROUNDS: Final = 3

Stamps: TypeAlias = tuple[tuple[int, int, int], ...]
"""Time, size and number of each file, which tell whether it was replaced."""

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Certificates:
    """A consistent set of certificate, key and authority, as PEM and as settings of Python's TLS."""

    certificate: bytes
    key: bytes
    ca: bytes
    client: ssl.SSLContext = field(repr=False, compare=False)
    """For connections that this process opens."""

    server: ssl.SSLContext = field(repr=False, compare=False)
    """For connections that it accepts."""


class CertificateFiles:
    """The files that `TlsConfig` names, and the newest usable set in them."""

    def __init__(self, config: TlsConfig) -> None:
        """Raises ConfigError with the name of the file if they can't be used."""
        self.config = config
        self._stamp, self._current = self._read_first()
        """State of the files when they were read last, and the set in use."""
        self._refused: str | None = None
        """The reason why the present content of the files isn't in use."""
        self._look_again_at = 0.0

    def current(self) -> Certificates:
        """The newest set that can be used."""
        try:
            stamp = self._stamps()
            is_known = stamp == self._stamp
            if is_known and (self._refused is None or time.monotonic() < self._look_again_at):
                return self._current
            self._stamp = stamp
            current = _read(self.config)
        except _BeingReplacedError:
            self._stamp = ()  # read them again next time, also if they look the same
            return self._current
        except ConfigError as error:
            self._look_again_at = time.monotonic() + LOOK_AGAIN_S  # a certificate that isn't yet valid may become so
            if str(error) != self._refused:
                self._refused = str(error)
                log.warning("new certificates cannot be used, keeping the old ones", reason=self._refused)
            return self._current
        self._refused = None
        if current != self._current:
            self._current = current
            log.info("certificates reloaded", certificate=self.config.certificate_path)
        return current

    def _read_first(self) -> tuple[Stamps, Certificates]:
        """Read the files when the process starts. If they are being replaced just then, wait for that."""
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
    """The certificate of this process, as Python's TLS describes that of a peer."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(config.certificate_path, config.key_path, password="")
    return _handshake_with_itself(config, context, _IGNORE_TIME)


def trusting(ca_path: str | Path | None, purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH) -> ssl.SSLContext:
    """TLS settings that accept certificates of these authorities; None: of those of the system.

    From 3.13 on Python refuses authorities that other programs accept, such as that of Kubernetes on Amazon EKS. These
    settings accept them with each version.
    """
    context = ssl.create_default_context(purpose, cafile=ca_path)
    context.verify_flags &= ~STRICT
    return context


def client_context(config: TlsConfig) -> ssl.SSLContext:
    """The TLS settings of a connecting member."""
    return _with_own_certificate(trusting(config.ca_path), config)


def server_context(config: TlsConfig) -> ssl.SSLContext:
    """The TLS settings of the member port."""
    context = trusting(config.ca_path, ssl.Purpose.CLIENT_AUTH)
    if config.require_peer_certificate:
        context.verify_mode = ssl.CERT_REQUIRED
    return _with_own_certificate(context, config)


def _with_own_certificate(context: ssl.SSLContext, config: TlsConfig) -> ssl.SSLContext:
    context.load_cert_chain(config.certificate_path, config.key_path, password="")
    context.set_alpn_protocols(["h2"])
    return context


class _BeingReplacedError(ConfigError):
    """The files don't hold the same before and after they were checked."""


def _read(config: TlsConfig) -> Certificates:
    """Read and check a set. Python's TLS can check only files, so these must hold the same before and after."""
    contents = _contents(config)
    try:
        _check(config)
        certificates = Certificates(*contents, client_context(config), server_context(config))
    except ssl.SSLError as error:
        raise ConfigError(f"tls: {config.certificate_path} cannot be checked: {error.reason or error}") from None
    if _contents(config) != contents:
        raise _BeingReplacedError(f"tls: {config.certificate_path}, its key or authority changed while it was read")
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
            f"tls: {config.certificate_path} and {config.key_path} are no usable PEM certificate and private key "
            f"({error.reason or error})"
        ) from None
    _check_validity(config, context)
    _check_permissions(config)


def _check_validity(config: TlsConfig, server: ssl.SSLContext) -> None:
    """Refuse a certificate that is expired or not yet valid. Otherwise each peer would refuse it, with a less clear
    error.
    """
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
    """Let Python's TLS check the certificate, with the certificate as its own authority. There is no other public way
    to check its time.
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
        log.warning("private key is readable by everybody on this machine", key=config.key_path)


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
