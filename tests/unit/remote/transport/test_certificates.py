"""Certificate files may be read at any moment of their renewal."""

from pathlib import Path

import pytest
import trustme

from dbgrains.errors import ConfigError
from dbgrains.remote.transport import certificates
from dbgrains.remote.transport.certificates import CertificateFiles
from tests.support.certificates import files_in, write


@pytest.fixture(scope="module")
def authority():
    return trustme.CA()


@pytest.fixture
def config(tmp_path, authority):
    made = files_in(tmp_path)
    write(made, authority)
    return made


def held(config):
    return tuple(Path(path).read_bytes() for path in (config.certificate_path, config.key_path, config.ca_path))


def as_tuple(found):
    return found.certificate, found.key, found.ca


class Renewal:
    """Changes the files at a chosen moment: before or after they are checked."""

    def __init__(self, change, *, before):
        self._change, self._before, self._check = change, before, certificates._check

    def __call__(self, config):
        if self._before:
            self._change()
        self._check(config)
        if not self._before:
            self._change()


@pytest.mark.parametrize("before", [True, False])
def test_rotation_does_not_mix_sets(config, authority, monkeypatch, before):
    files, first = CertificateFiles(config), held(config)
    write(config, authority)
    monkeypatch.setattr(certificates, "_check", Renewal(lambda: write(config, authority), before=before))

    assert as_tuple(files.current()) == first

    monkeypatch.undo()
    assert as_tuple(files.current()) == held(config) != first


@pytest.mark.parametrize("name", ["certificate_path", "key_path", "ca_path"])
def test_empty_file_keeps_old_set(config, authority, monkeypatch, name):
    files, first = CertificateFiles(config), held(config)
    write(config, authority)
    path = Path(getattr(config, name))
    monkeypatch.setattr(certificates, "_check", Renewal(lambda: path.write_bytes(b""), before=True))

    assert as_tuple(files.current()) == first

    monkeypatch.undo()
    write(config, authority)
    assert as_tuple(files.current()) == held(config)


def test_startup_waits_for_rotation(config, authority, monkeypatch):
    whole = held(config)
    Path(config.key_path).write_bytes(b"")

    def finish(_seconds):
        Path(config.key_path).write_bytes(whole[1])

    monkeypatch.setattr(certificates.time, "sleep", finish)

    assert as_tuple(CertificateFiles(config).current()) == whole


def test_unusable_file_is_named(config):
    Path(config.key_path).write_bytes(b"")

    with pytest.raises(ConfigError, match="not a usable PEM certificate and private key"):
        CertificateFiles(config)
