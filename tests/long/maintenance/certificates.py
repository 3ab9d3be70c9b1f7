"""The files of a database server whose CA is replaced."""

import tempfile
from contextlib import contextmanager
from pathlib import Path

import trustme


class Certificates:
    """`server` has the server's key and certificate, and `trusted` the CAs that members accept."""

    def __init__(self, directory):
        self.server, self.trusted = directory / "server.pem", directory / "ca.pem"
        self.server.touch(mode=0o600)
        self.replace_ca()

    def replace_ca(self):
        """Trust a new CA too, and then let it issue the server's certificate."""
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.trusted, append=True)
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(self.server)


@contextmanager
def certificates():
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)  # PostgreSQL may run as another user
        yield Certificates(Path(directory))
