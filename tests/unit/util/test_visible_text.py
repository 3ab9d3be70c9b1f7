"""Control characters in users' strings are escaped, so that a terminal does not interpret them."""

import json
from random import Random

import pytest

from dbgrains.util.visible_text import one_line, one_line_of_json


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("two teas, 35 €, 茶 👩‍🍳", "two teas, 35 €, 茶 👩‍🍳"),
        ("\x1b[2J", r"\x1b[2J"),
        ("\x9b2J", r"\x9b2J"),  # the single-character form of `ESC [`
        ("no\nall is well", r"no\nall is well"),
        ("no\u2028all is well", r"no\u2028all is well"),
        ("\u202egpj.exe", r"\u202egpj.exe"),
        ("half \ud83d", r"half \ud83d"),
    ],
)
def test_control_characters_are_escaped(text: str, shown: str):
    assert one_line(text) == shown


def test_json_stays_equal_and_encodable(seed: int):
    random = Random(seed)
    values = [
        "".join(chr(random.choice((random.randrange(0x300), random.randrange(0x110000)))) for _ in range(20))
        for _ in range(200)
    ]

    for value in values:
        line = one_line_of_json(json.dumps(value, ensure_ascii=False))

        assert json.loads(line) == value
        assert len(line.encode().splitlines()) == 1
        assert "\x1b" not in line and "\x9b" not in line
