"""Generate the two pages of settings: python -m tests.architecture.settings_page

docs/reference/api/config.md lists all settings, and docs/reference/settings.md those that most applications need.

A field of a settings class is described by the docstring below it. A parameter is described by a list item that starts
with its name, such as "* `max_active` limits ...", in the docstring of its function or class.
"""

import ast
import inspect
import re
from collections.abc import Callable, Iterable, Iterator

from dbgrains import Cluster, ClusterKind, Grain, Reminders
from tests.architecture.source import PACKAGE, ROOT, Source

PAGE = ROOT / "docs" / "reference" / "api" / "config.md"
COMMON_PAGE = ROOT / "docs" / "reference" / "settings.md"

FILES = ("cluster", "lease", "remote", "access", "topics", "membership", "actors", "grpc_server")
"""The modules of `dbgrains/config/`, in page order."""

ENDINGS = ("Config", "Policy")
"""The suffixes of the names of settings classes."""

COMMON_INTRODUCTION = """# Settings

<!-- Generated from docstrings by `make docs`. -->

These are the settings that most applications need, with their defaults. The API reference lists
[all settings](api/config.md).

You pass settings when you create the cluster. An invalid value raises `ConfigError` before anything starts.

```python
import asyncio
import os
from datetime import timedelta

from dbgrains import Cluster, ClusterConfig, Grain

class Cart(Grain):
    async def ping(self) -> None: ...

async def main() -> None:
    async with Cluster(
        "shop",
        kinds=[Cart.kind(idle_timeout_s=600)],
        redis=os.environ["DBGRAINS_REDIS"],
        config=ClusterConfig(request_timeout_s=timedelta(minutes=1)),
    ) as cluster:
        await cluster.grain(Cart, "ada").ping()

if __name__ == "__main__":
    asyncio.run(main())
```

## Durations

Every duration, in a setting or in an argument, takes a number of seconds or a `timedelta`. So `idle_timeout_s=600` and
`idle_timeout_s=timedelta(minutes=10)` mean the same. If you read a setting whose name ends in `_s`, you get seconds.

A delay counts from now. A point in time, as in `call_at`, is a `datetime`, never a Unix timestamp.
"""

COMMON = {
    "Cluster": (
        "## Cluster options\n\nPass these to `Cluster(...)`.",
        "name kinds redis postgres postgres_connections durability client extensions",
    ),
    "kind": (
        "## Kind options\n\nPass these to `MyGrain.kind(...)`, and list the result in `kinds`.",
        "idle_timeout_s max_active factory always turn_timeout_s forget_after keep_keys jobs_max",
    ),
    "ClusterConfig": (
        "## Timeouts, limits and access\n\nPass these as `Cluster(..., config=ClusterConfig(...))`.",
        "request_timeout_s activation_timeout_s shutdown_timeout_s lease access",
    ),
    "RemoteConfig": (
        "## Network\n\nTo run on several machines, pass these as `Cluster(..., remote=RemoteConfig(...))`.",
        "host port advertised_host insecure message_bytes_max",
    ),
    "TlsConfig": (
        "## TLS\n\nTo encrypt the connections between processes, pass the paths of these PEM files as\n"
        "`RemoteConfig(tls=TlsConfig(...))`.",
        "certificate_path key_path ca_path",
    ),
}
"""The heading and the settings of each table on the short page. Keep it to about 30 settings."""

INTRODUCTION = """# All settings

<!-- Generated from docstrings by `make docs`. -->

This page lists the options of clusters, kinds and reminders, and all settings classes, with their defaults.
[Settings](../settings.md) shows those that most applications need, how to pass them, and how to write a duration.
"""

CLASSES = """## Settings classes

Settings classes are frozen dataclasses. Some have profiles, such as `ClusterConfig.for_wan()`,
`ClusterConfig.for_tests()` and `LeaseConfig.failover()`. Use `dataclasses.replace` to adjust a profile.
"""

Row = tuple[str, str | None, str]
"""The name, default and description of a setting. A required setting has no default."""


def render() -> str:
    """The text of the page with all settings."""
    parts = [
        INTRODUCTION,
        _table("## Cluster options\n\nThe arguments of `Cluster(...)`.", _parameters(Cluster)),
        _table("## Kind options\n\nThe arguments of `MyGrain.kind(...)`.", _kind_options()),
        _table(
            "## Reminder and job options\n\nPass these as `Cluster(..., extensions=[Reminders(...)])`.",
            _parameters(Reminders),
        ),
        CLASSES,
    ]
    for node in _settings_classes():
        parts.append(_table(f"### `{node.name}`\n\n{_flat(ast.get_docstring(node) or '')}", _fields(node)))
    return "\n".join(parts)


def render_common() -> str:
    """The text of the short page."""
    owners = {"Cluster": _parameters(Cluster), "kind": _kind_options()}
    owners |= {node.name: _fields(node) for node in _settings_classes()}
    parts = [COMMON_INTRODUCTION]
    for owner, (heading, names) in COMMON.items():
        rows = {row[0]: row for row in owners[owner]}
        parts.append(_table(heading, (rows[name] for name in names.split())))
    return "\n".join(parts)


def _kind_options() -> Iterator[Row]:
    yield from (row for row in _parameters(ClusterKind) if row[1] is not None)
    yield from _parameters(Grain.kind)


def _settings_classes() -> Iterator[ast.ClassDef]:
    for file in FILES:
        classes = [node for node in Source(PACKAGE / "config" / f"{file}.py").tree.body if _is_settings_class(node)]
        yield from sorted(classes, key=lambda node: not node.name.lower().startswith(file))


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
            default = default and re.sub(r"seconds\((.*)\)", r"\1", default)  # applications see a float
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
    COMMON_PAGE.write_text(render_common(), encoding="utf-8")
