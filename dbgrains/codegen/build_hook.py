"""Generate grains when hatch builds a user's package. In the user's pyproject.toml:

[tool.hatch.build.hooks.dbgrains]
dependencies = ["dbgrains[codegen]"]
files = ["protos/*.proto"]
proto-path = ["protos"]
out = "src/shop/protos"
imports = "relative"
"""

from pathlib import Path
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.plugin import hookimpl

from dbgrains.codegen.command import CommandError, Job, write

_KNOWN: Final = frozenset(
    {"files", "proto-path", "out", "imports", "package", "dependencies", "enable-by-default", "path"}
)


class GrainBuildHook(BuildHookInterface[Any]):
    """Generates the modules before a build, and includes them even if version control ignores them."""

    PLUGIN_NAME = "dbgrains"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Called by hatch before the build."""
        root = Path(self.root)
        written = write(job_of(self.config, root))
        build_data["artifacts"] += [f"/{path.relative_to(root).as_posix()}" for path in written]


def job_of(config: dict[str, Any], root: Path) -> Job:
    """Parse the hook's table in pyproject.toml. Raises CommandError if it is invalid."""
    table = "[tool.hatch.build.hooks.dbgrains]"
    for name in config:
        if name not in _KNOWN:
            raise CommandError(f"{table}: {name!r} is not known; there are files, proto-path, out, imports and package")
    patterns, proto_paths = config.get("files", []), config.get("proto-path", ["."])
    if not isinstance(patterns, list) or not patterns:
        raise CommandError(f"{table}: files must be a list of .proto files or patterns, such as ['protos/*.proto']")
    if not isinstance(proto_paths, list):
        raise CommandError(f"{table}: proto-path = {proto_paths!r}; expected a list of folders, such as ['protos']")
    files = [path for pattern in patterns for path in sorted(root.glob(pattern))]
    if not files:
        raise CommandError(f"{table}: files = {patterns} matches nothing in {root}")
    imports = config.get("imports", "absolute")
    if imports not in ("absolute", "relative"):
        raise CommandError(f"{table}: imports = {imports!r}; expected 'absolute' or 'relative'")
    return Job(
        files=files,
        proto_paths=[root / path for path in proto_paths],
        out=root / config.get("out", "."),
        imports=imports,
        package=config.get("package", ""),
    )


@hookimpl
def hatch_register_build_hook() -> type[GrainBuildHook]:
    """Register the build hook with Hatch."""
    return GrainBuildHook
