"""The archives of released versions are frozen."""

from hashlib import sha256

import pytest

from tests.released.packages import ROOT, VERSIONS

CHECKSUMS = {
    "0.1.0": "40012b612c1619422c4adad29e4e3784e722e026c7304972897878292aba6641",
    "e41f445": "390e7be437c363884ff0243749c8a0fb9c431d79952bf6862287d89f56cd1765",
    "0.2.0": "99246ecf2069368fb59aad65edd9adb12dab6cee4ac4fe0ece7f651e9afcc139",
    "0.3.0": "b232a7609164aa6674f5978b6f080d71682cca788392d46f7581b8f3b20695d2",
    "0.4.0": "cc551ded03cc43094684df3c797241ffbd5e01db74581f8d88eca022a27dcf2d",
    "0.5.0": "a15621ae92b505f8fc43f61e8b85b4d5c4170bfb76b758a9e040a953c8c2981f",
}


@pytest.mark.parametrize("version", VERSIONS)
def test_archives_never_change(version):
    archive = ROOT / "tests" / "released" / f"dbgrains-{version}.tar.gz"

    assert sha256(archive.read_bytes()).hexdigest() == CHECKSUMS[version]
