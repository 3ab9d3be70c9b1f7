"""Generate docs/reference/settings.md: python -m tests.architecture.settings_page

A field of a settings class is described by the docstring below it. A parameter is described by a list item that starts
with its name, such as "* `max_active` limits ...", in the docstring of its function or class.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable, Iterable, Iterator

from dbgrains import Cluster, ClusterKind, Grain, Reminders
from tests.architecture.source import PACKAGE, ROOT, Source

PAGE = ROOT / "docs" / "reference" / "settings.md"

FILES = ("cluster", "lease", "remote", "access", "topics", "membership", "actors", "grpc_server")
"""The modules of `dbgrains/config/`, in page order."""

ENDINGS = ("Config", "Policy")
"""The suffixes of the names of settings classes."""

INTRODUCTION = """# Settings

<!-- Generated from docstrings by `make docs`. -->

This page lists the options of clusters, kinds and reminders, and all settings classes, with their defaults. Names that
end in `_s` are in seconds. An invalid value raises `ConfigError` before anything starts.

```python
from dbgrains import Cluster, ClusterConfig, Grain, Reminders

class Cart(Grain):
    async def ping(self) -> None: ...

cluster = Cluster(
    "shop",
    kinds=[Cart.kind(idle_timeout_s=600)],
    config=ClusterConfig(request_timeout_s=20),
    extensions=[Reminders(call_timeout_s=60)],
)
```
"""

CLASSES = """## Settings classes

Settings classes are frozen dataclasses. Some have profiles, such as `ClusterConfig.for_wan()`,
`ClusterConfig.for_tests()` and `LeaseConfig.failover()`. Use `dataclasses.replace` to adjust a profile.
"""

Row = tuple[str, str | None, str]
"""The name, default and description of a setting. A required setting has no default."""


def render() -> str:
    """The text of the page."""
    kind_options = [row for row in _parameters(ClusterKind) if row[1] is not None]
    parts = [
        INTRODUCTION,
        _table("## Cluster options\n\nThe arguments of `Cluster(...)`.", _parameters(Cluster)),
        _table("## Kind options\n\nThe arguments of `MyGrain.kind(...)`.", [*kind_options, *_parameters(Grain.kind)]),
        _table("## Reminder and job options\n\nThe arguments of `Reminders(...)`.", _parameters(Reminders)),
        CLASSES,
    ]
    for file in FILES:
        classes = [node for node in Source(PACKAGE / "config" / f"{file}.py").tree.body if _is_settings_class(node)]
        for node in sorted(classes, key=lambda node: not node.name.lower().startswith(file)):
            parts.append(_table(f"### `{node.name}`\n\n{_flat(ast.get_docstring(node) or '')}", _fields(node)))
    return "\n".join(parts)


def _is_settings_class(node: ast.stmt) -> bool:
    return isinstance(node, ast.ClassDef) and node.name.endswith(ENDINGS)


def _parameters(function: Callable[..., object]) -> Iterator[Row]:
    items = dict(re.findall(r"^[*-] `(\w+)`:? (.*(?:\n  .*)*)", inspect.getdoc(function) or "", flags=re.MULTILINE))
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind is not parameter.VAR_KEYWORD:
            text = items.get(name, "")
            default = None if parameter.default is parameter.empty else repr(parameter.default)
            yield name, default, text[:1].upper() + text[1:]


def _fields(node: ast.ClassDef) -> Iterator[Row]:
    for field, below in zip(node.body, [*node.body[1:], None], strict=True):
        if isinstance(field, ast.AnnAssign):
            text = below.value.value if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant) else ""
            default = field.value and re.sub(r"field\(default_factory=(\w+)\)", r"\1()", ast.unparse(field.value))
            default = default and re.sub(r"(?:AdaptiveRate|seconds)\((.*)\)", r"\1", default)  # applications see a float
            yield ast.unparse(field.target), default, str(text)


def _table(heading: str, rows: Iterable[Row]) -> str:
    lines = [f"| `{name}`<br>{_default(default)} | {_flat(text)} |\n" for name, default, text in rows]
    return f"{heading}\n\n| Setting | Description |\n|---|---|\n{''.join(lines)}"


def _default(source: str | None) -> str:
    if source is None:
        return "*required*"
    if size := re.fullmatch(r"(\d+)((?: \* 1024)+)", source):
        return f"= {size[1]} {'KMG'[size[2].count('*') - 1]}iB"
    return f"=&nbsp;`{source}`".replace("'", '"')


def _flat(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
