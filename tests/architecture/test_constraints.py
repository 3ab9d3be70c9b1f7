"""constraints.txt locks everything that pyproject.toml requires. `make lock` updates it."""

import re
import tomllib
from itertools import chain

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.architecture.source import ROOT, listed

PLATFORMS = {
    "linux": {"sys_platform": "linux", "platform_system": "Linux", "platform_machine": "x86_64"},
    "macos": {"sys_platform": "darwin", "platform_system": "Darwin", "platform_machine": "arm64"},
}
LOCK = (ROOT / "constraints.txt").read_text(encoding="utf-8")
PINS = [line for line in LOCK.splitlines() if not line.startswith("#")]


def declared():
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    return chain(
        pyproject["build-system"]["requires"],
        pyproject["project"]["dependencies"],
        *pyproject["project"]["optional-dependencies"].values(),
        *pyproject["dependency-groups"].values(),
    )


def applicable(lines, environment):
    for requirement in map(Requirement, lines):
        if requirement.name != "dbgrains" and (not requirement.marker or requirement.marker.evaluate(environment)):
            yield canonicalize_name(requirement.name), requirement.specifier


@pytest.mark.parametrize("platform", PLATFORMS)
def test_the_lock_satisfies_pyproject(platform):
    environment = PLATFORMS[platform]
    locked = {name: pin.version for name, [pin] in applicable(PINS, environment)}

    unmet = [
        f"{name}{allowed}"
        for name, allowed in applicable(declared(), environment)
        if name not in locked or locked[name] not in allowed
    ]

    assert not unmet, listed("run `make lock` for:", unmet)


def test_the_lock_has_only_exact_versions():
    assert [line for line in PINS if not re.fullmatch(r"[\w-]+==[\w.]+( ; .+)?", line)] == []
    assert "/" not in LOCK, "an index or a path would tie the lock to one machine"
