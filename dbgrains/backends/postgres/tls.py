"""The TLS settings of a connection string: translates them for asyncpg, and checks them before a pool connects."""

import os
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from dbgrains.errors import StorageConfigError
from dbgrains.logs.logger import get_logger

SSL_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
"""The values of `sslmode`, weakest first."""

_SSL_FLAGS: Final = {"true": "require", "1": "require", "false": "disable", "0": "disable"}


log = get_logger(__name__)


def translate_tls(parameters: dict[str, str]) -> None:
    """Express the TLS parameters as `sslmode` and `sslrootcert`, at least as strictly as they were given."""
    modes = {parameters.pop(key).lower() for key in ("sslmode", "ssl", "requiressl") if key in parameters}
    modes = {_SSL_FLAGS.get(mode, mode.replace("_", "-")) for mode in modes}
    if not modes <= set(SSL_MODES):
        raise StorageConfigError(f"sslmode (or ssl) must be one of {', '.join(SSL_MODES)}")
    mode = max(modes, key=SSL_MODES.index, default=None)

    binding = parameters.pop("channel_binding", "prefer")
    if binding not in ("disable", "prefer", "require"):
        raise StorageConfigError("channel_binding must be disable, prefer or require")
    if binding == "require":
        # asyncpg has no channel binding. Verifying the certificate stops the same attack, a man in the middle.
        parameters.setdefault("sslrootcert", os.environ.get("PGSSLROOTCERT") or "system")
    # Anyone can get a certificate from a public CA, so with the system's CAs the host name must be verified too.
    uses_system_cas = parameters.get("sslrootcert") == "system"
    if binding == "require" or uses_system_cas:
        if mode == "disable":
            raise StorageConfigError("channel_binding=require and sslrootcert=system need TLS; remove sslmode=disable")
        mode = "verify-full"
    if uses_system_cas:
        parameters["sslrootcert"] = _system_ca_bundle()
    if mode is not None:
        parameters["sslmode"] = mode


def _system_ca_bundle() -> str:
    """Find the system's CA bundle. asyncpg needs a file, but some Python builds know only a directory."""
    paths = ssl.get_default_verify_paths()
    if paths.cafile:
        return paths.cafile
    for name in ("ca-certificates.crt", "ca-bundle.crt"):
        if paths.capath and (bundle := Path(paths.capath, name)).exists():
            return str(bundle)
    raise StorageConfigError(
        "no CA bundle found to verify the server; install ca-certificates, or add sslrootcert=PATH"
    )


def check_tls(store: str, sslmode: str | None, files: Mapping[str, str], option: object) -> None:
    """Reject missing certificate `files`, and warn if asyncpg's `option` named `ssl` weakens the URL's `sslmode`."""
    if option is None:
        missing = [key for key, path in files.items() if not Path(path).exists()]
        if missing and sslmode in ("require", "verify-ca", "verify-full"):
            raise StorageConfigError(f"postgres: {store}: the file in {missing[0]}= does not exist")
    elif sslmode is not None and SSL_MODES.index(_mode_of(option)) < SSL_MODES.index(sslmode):
        log.warning("postgres option ssl overrides a stricter sslmode in the URL", store=store, sslmode=sslmode)


def _mode_of(option: object) -> str:
    """The `sslmode` that a value of asyncpg's option `ssl` amounts to."""
    if isinstance(option, ssl.SSLContext) and not option.check_hostname:
        return "require" if option.verify_mode == ssl.CERT_NONE else "verify-ca"
    if isinstance(option, str) and option in SSL_MODES:
        return option
    return "verify-full" if option else "disable"
