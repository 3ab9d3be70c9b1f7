"""Export files: a damaged file is rejected before anything is imported, and an interrupted export resumes."""

import resource
import stat
import tracemalloc
from pathlib import Path

import pytest

from dbgrains import ConfigError
from dbgrains.backup.file_format import (
    FORMAT,
    ExportedGrain,
    ExportedTopic,
    ExportWriter,
    Head,
    check_export,
    read_export,
    read_topics,
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "carts.jsonl"
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        for identity in ("ada", "bob"):
            writer.write(ExportedGrain("cart", identity, 3, {"total": b"\x07"}))
        writer.finish()
    return path


def test_complete_file_reports_contents(path: Path):
    head, end = check_export(path)
    assert (head, end.grains) == (Head(FORMAT, "shop"), 2)


@pytest.mark.parametrize(
    ("before", "after", "error"),
    [
        (b'"bob"', b'"eve"', "was changed after the export"),
        (b'"bob"', b'"b\xffb"', "line 3 is not an exported grain"),
        pytest.param(b'"bob"', b'"bob","readable":{"a":' + b"[" * 200_000, "line 3 is not an exported", id="nesting"),
        pytest.param(b'"shop"', b'"shop","a":' + b"[" * 60_000, "was not written by", id="nesting in the first line"),
        (b'{"grains"', b'{"kind":"cart"}\n{"grains"', "was changed after the export"),
        (b'"dbgrains_export":2', b'"dbgrains_export":3', "written by a newer version of dbgrains"),
        (b'{"dbgrains_export"', b'{"other"', "was not written by `dbgrains export`"),
    ],
)
def test_edited_or_unrelated_file_is_rejected(path: Path, before: bytes, after: bytes, error: str):
    path.write_bytes(path.read_bytes().replace(before, after))

    with pytest.raises(ConfigError, match=error):
        check_export(path)


def test_truncation_is_detected(path: Path):
    whole = path.read_bytes()

    for length in range(whole.index(b"\n") + 1, len(whole) - 1):
        path.write_bytes(whole[:length])
        with pytest.raises(ConfigError, match="this file is truncated"):
            check_export(path)


def test_resumes_only_own_incomplete_file(path: Path):
    with pytest.raises(ConfigError, match="this export is complete"):
        ExportWriter(path, Head(FORMAT, "shop"))

    with pytest.raises(ConfigError, match="this is an export of cluster 'shop'"):
        ExportWriter(path, Head(FORMAT, "bank"))


def test_resume_rejects_other_source(tmp_path: Path):
    with ExportWriter(tmp_path / "shop.jsonl", Head(FORMAT, "shop", source="Redis")) as writer:
        writer.write(ExportedGrain("cart", "ada", 3, {}))

    with pytest.raises(ConfigError, match="read from Redis; expected another file name"):
        ExportWriter(tmp_path / "shop.jsonl", Head(FORMAT, "shop", source="--program"))


def test_resumes_after_full_disk(tmp_path: Path):
    path, limits = tmp_path / "carts.jsonl", resource.getrlimit(resource.RLIMIT_FSIZE)
    carts = [ExportedGrain("cart", identity, 3, {"total": b"7" * 30_000}) for identity in ("ada", "bob")]
    resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, limits[1]))
    try:
        with (
            pytest.raises(ConfigError, match=r"carts.jsonl can't be written: File too large. Fix that, and repeat"),
            ExportWriter(path, Head(FORMAT, "shop")) as writer,
        ):
            for cart in carts:
                writer.write(cart)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        assert [writer.has(name) for name in ("cart/ada", "cart/bob")] == [True, False]
        writer.write(carts[1])
        writer.finish()

    head, end = check_export(path)
    assert (head, end.grains) == (Head(FORMAT, "shop"), 2)


def test_partial_first_line_restarts_export(path):
    path.write_bytes(path.read_bytes()[:20])

    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        writer.write(ExportedGrain("cart", "ada", 3, {}))
        writer.finish()

    assert check_export(path)[1].grains == 1


@pytest.mark.parametrize(
    "resave",
    [
        lambda data: data.replace(b"\n", b"\r\n"),
        lambda data: b"\xef\xbb\xbf" + data,
        lambda data: data + b"\n \r\n",
        lambda data: data.rstrip(),
    ],
    ids=["CRLF", "BOM", "blank lines", "no final newline"],
)
def test_editor_resave_keeps_grains(path, resave):
    grains = list(read_export(path))
    path.write_bytes(resave(path.read_bytes()))

    assert check_export(path)[1].grains == 2
    assert list(read_export(path)) == grains


@pytest.mark.slow
@pytest.mark.parametrize(("lines_before", "error"), [(0, "was not written by"), (2, "line 3 is longer than 128 MB")])
def test_oversized_line_is_rejected_unloaded(path, lines_before, error):
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:lines_before]))
    with path.open("r+b") as file:
        file.truncate(4_000_000_000)  # sparse

    tracemalloc.start()
    try:
        with pytest.raises(ConfigError, match=error):
            check_export(path)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 10_000_000


def test_line_within_limit_is_accepted(tmp_path):
    path, grain = tmp_path / "large.jsonl", ExportedGrain("cart", "ada", 1, {"photo": b"x" * 2_000_000})
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        writer.write(grain)
        writer.finish()

    with pytest.raises(ConfigError, match="raise --max-line-mb"):
        check_export(path, line_mb_max=2)
    assert check_export(path, line_mb_max=3)[1].grains == 1
    assert list(read_export(path)) == [grain]


def test_only_interrupted_snapshot_restarts(path):
    with pytest.raises(ConfigError, match="this export is complete"):
        ExportWriter(path, Head(FORMAT, "shop"), resumes=False)
    path.write_bytes(path.read_bytes()[:-20])

    with ExportWriter(path, Head(FORMAT, "shop"), resumes=False) as writer:
        writer.write(ExportedGrain("cart", "eve", 1, {}))
        writer.finish()

    assert check_export(path)[1].grains == 1
    assert [grain.identity for grain in read_export(path)] == ["eve"]


def test_resume_keeps_grains_rewrites_topics(tmp_path: Path):
    path = tmp_path / "shop.jsonl"
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        writer.write(ExportedGrain("cart", "ada"))
        writer.write_topic(ExportedTopic("orders", 1))

    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        writer.write_topic(ExportedTopic("orders", 2))
        writer.finish()

    _, end = check_export(path)
    assert (end.grains, end.topics, list(read_topics(path))) == (1, 1, [ExportedTopic("orders", 2)])
    with pytest.raises(ConfigError, match="this export is complete"):
        ExportWriter(path, Head(FORMAT, "shop"))


def test_unfinished_export_in_another_format_is_not_resumed(tmp_path: Path):
    path = tmp_path / "shop.jsonl"
    path.write_bytes(b'{"dbgrains_export":1,"cluster":"shop"}\n{"kind":"cart","identity":"ada"}\n')

    with pytest.raises(ConfigError, match="expected another file name"):
        ExportWriter(path, Head(FORMAT, "shop"))


@pytest.mark.parametrize("fields", [b'""', b'"a","subscribers":{"ada":"at_most_once"}', b'"a","batches":[1]'])
def test_invalid_topic_is_rejected(path: Path, fields: bytes):
    path.write_bytes(path.read_bytes().replace(b'{"grains"', b'{"topic":%b,"epoch":1}\n{"grains"' % fields))

    with pytest.raises(ConfigError, match="line 4 is not an exported grain or topic"):
        check_export(path)


def test_new_file_is_private(path: Path):
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


@pytest.mark.parametrize("resumes", [True, False])
@pytest.mark.parametrize("lines_kept", [0, 2])
def test_existing_file_becomes_private(path: Path, lines_kept: int, resumes: bool):
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:lines_kept]))
    path.chmod(0o644)

    with ExportWriter(path, Head(FORMAT, "shop"), resumes=resumes) as writer:
        assert writer.is_private
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_rejected_file_keeps_its_permissions(path: Path):
    path.chmod(0o644)

    with pytest.raises(ConfigError, match="this export is complete"):
        ExportWriter(path, Head(FORMAT, "shop"))

    assert stat.S_IMODE(path.stat().st_mode) == 0o644
