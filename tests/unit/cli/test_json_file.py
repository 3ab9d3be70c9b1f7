import io
import json

import pytest

from dbgrains import ConfigError
from dbgrains.cli.state import json_file
from dbgrains.cli.state.json_file import read_objects

GRAINS = [{"grain": "ticket/é", "state": {"text": "a\n{", "done": True}}, {"grain": "ticket/2", "state": {"n": [10]}}]
LINES = "".join(json.dumps(one, ensure_ascii=False) + "\n" for one in GRAINS)


@pytest.fixture(autouse=True, params=[1, 65_536])
def chunk_size(request, monkeypatch):
    monkeypatch.setattr(json_file, "CHUNK_BYTES", request.param)


def read(data):
    return list(read_objects(io.BytesIO(data if isinstance(data, bytes) else data.encode())))


@pytest.mark.parametrize(
    ("data", "lines"),
    [
        (LINES, [1, 2]),
        (LINES.rstrip(), [1, 2]),
        ("\n" + LINES.replace("\n", "\r\n\r\n"), [2, 4]),
        (LINES.encode("utf-8-sig"), [1, 2]),
        (LINES.encode("utf-16"), [1, 2]),
        ("\n".join(json.dumps(one, indent=2) for one in GRAINS), [1, 8]),
        (json.dumps(GRAINS), [1, 1]),
        (json.dumps(GRAINS, indent=2), [2, 9]),
    ],
    ids=["lines", "no last line break", "CRLF", "BOM", "UTF-16", "indented", "array", "indented array"],
)
def test_file_is_read_as_people_save_it(data, lines):
    assert [item[:3] for item in read(data)] == [(line, one, "") for line, one in zip(lines, GRAINS, strict=True)]


def test_each_syntax_error_names_its_line():
    found = read('{"a": 1\n{"a": 2}\n{"a": hunter2}\n{"a": 1, "a": 2}\n{"a": 3}\n{"a": "')

    assert [(item.line, item.value) for item in found if not item.mistake] == [(2, {"a": 2}), (5, {"a": 3})]
    assert [item.line for item in found if item.mistake] == [1, 3, 4, 6]
    assert "hunter2" not in str(found)


def test_truncated_array_is_a_mistake():
    assert "truncated" in read(json.dumps(GRAINS)[:-1])[-1].mistake


def test_other_encoding_is_rejected():
    with pytest.raises(ConfigError, match="line 2: this is not UTF-8"):
        read(f"\n{LINES}".encode("cp1252"))
