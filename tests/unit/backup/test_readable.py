"""The JSON of an exported grain is shortened only as far as the limit of a line requires."""

import msgspec
import pytest

from dbgrains import Cluster, Grain, State
from dbgrains.backup.file_format import ExportedGrain
from dbgrains.backup.readable import Readable

SCAN, THUMBNAIL, TEXT, LEDGER = bytes(20_000), bytes(1_000), "x" * 10_000, list(range(120))


class Claim(Grain, transactional=False):
    scan = State(bytes, default=b"")
    thumbnail = State(bytes, default=b"")
    text = State(str, default="")
    ledger = State(list[int], default=[])


VALUES = {
    "scan": SCAN, "thumbnail": THUMBNAIL, "text": msgspec.msgpack.encode(TEXT), "ledger": msgspec.msgpack.encode(LEDGER)
}  # fmt: skip
WHOLE = {
    "scan": f"{SCAN!r} (20,000 bytes)", "thumbnail": f"{THUMBNAIL!r} (1,000 bytes)", "text": TEXT, "ledger": LEDGER
}  # fmt: skip
PART = ExportedGrain("claim", "one", 1, VALUES)
BARE_BYTES = len(msgspec.json.encode(PART))


def exported(monkeypatch, *, spare_bytes):
    monkeypatch.setattr("dbgrains.backup.readable._LINE_BYTES_MAX", BARE_BYTES + spare_bytes)
    readable = Readable(Cluster("claims", kinds=[Claim]))
    return readable.add_to(PART), list(readable.shortened)


@pytest.mark.parametrize(
    ("spare_bytes", "whole"),
    [
        (100_000, {"thumbnail", "text", "ledger"}),
        (15_000, {"text", "ledger"}),
        (5_000, {"ledger"}),
        (100, set()),
    ],
)
def test_largest_bytes_are_shortened_first(spare_bytes, whole, monkeypatch):
    line, shortened = exported(monkeypatch, spare_bytes=spare_bytes)

    assert len(msgspec.json.encode(line)) <= BARE_BYTES + spare_bytes
    assert {name for name, value in line.readable.items() if value == WHOLE[name]} == whole
    assert (line.values, shortened) == (VALUES, ["claim/one"])


@pytest.mark.parametrize("spare_bytes", [120_000, -1], ids=["line fits", "values alone are too long"])
def test_nothing_is_shortened_without_benefit(spare_bytes, monkeypatch):
    line, shortened = exported(monkeypatch, spare_bytes=spare_bytes)

    assert (line.readable, shortened) == (WHOLE, [])
