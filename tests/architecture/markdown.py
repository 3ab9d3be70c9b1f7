"""Markdown for the generated pages, which must read well as plain text too."""

import re
import textwrap

WIDTH = 120


def anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def escaped(text: str) -> str:
    """Escape plain text, except for its code spans."""
    parts = re.split(r"(`[^`]*`)", text)
    parts[::2] = [re.sub(r"<(?=\w)", "&lt;", re.sub(r"[][*]", r"\\\g<0>", part)) for part in parts[::2]]
    return "".join(parts)


def wrapped(text: str) -> str:
    """Fill a paragraph or a list item. No line break falls into a link or a code span."""
    joined = re.sub(r"\[[^]]*\]\([^)]*\)|`[^`]*`", lambda span: span[0].replace(" ", "\0"), " ".join(text.split()))
    indent = "  " if text.startswith("- ") else ""
    lines = textwrap.fill(joined, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return lines.replace("\0", " ")
