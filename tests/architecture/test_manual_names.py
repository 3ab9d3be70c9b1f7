"""The manual and the examples use only names that `public_api.txt` records.

This checks imports, dotted paths, classes in backticks, and the attributes of variables with a conventional name.
It infers no types, so it misses the attributes of other variables.
"""

import inspect
import pkgutil
import re
from functools import cache

import pytest

from tests.architecture.api_list import FILE, has_instance_attribute, read
from tests.architecture.source import PACKAGE, ROOT, listed

PUBLIC = read(FILE)
PUBLIC_WORDS = {word for name in PUBLIC for word in name.split(".")}

VARIABLES = {
    "access": ["cluster.access.Access"],
    "activation": ["interfaces.plugins.Activation"],
    "client": ["Cluster", "testing.SimulatedClient"],
    "cluster": ["Cluster", "SyncCluster", "testing.ClusterFixture"],
    "context": ["GrainContext", "Context"],
    "gossip": ["Gossip"],
    "member": ["Member", "Cluster", "testing.SimulatedMember"],
    "member_list": ["MemberList"],
    "network": ["testing.simulation.network.SimulatedNetwork"],
    "outbox": ["GrainOutbox", "Outbox"],
    "primary": ["testing.simulation.database.SimulatedDatabase"],
    "process": ["testing.simulation.timeline.SimulatedProcess"],
    "pubsub": ["Topics"],
    "reminders": ["GrainReminders", "Reminders"],
    "remote": ["remote.remote.Remote"],
    "report": ["testing.StormReport"],
    "root": ["actor.sending.RootContext"],
    "run": ["WorkflowRun"],
    "services": ["ClusterServices"],
    "sim": ["testing.Simulation"],
    "system": ["ActorSystem"],
    "tx": ["state.transaction.Transaction"],
    "view": ["model.topology.View"],
    "workflow": ["workflows.functions.WorkflowFunctions"],
}
"""The classes that a variable or attribute with each name may have."""

NOT_USES = {
    "proto-actor.md": {"Publish"},
}
"""By page, the words that mean something else there, or that the page calls internal."""


@pytest.mark.thorough
def test_only_public_names_are_used():
    pages = [page for page in (ROOT / "docs").rglob("*.md") if page.parent.name != "design"]
    examples = [*ROOT.glob("examples/*/*.py"), *ROOT.glob("examples/**/README.md")]
    generated = ("_pb2", "_grain")

    internal = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in [ROOT / "README.md", *pages, *examples]
        if not path.stem.endswith(generated)
        for name in sorted(internal_names(path.read_text(encoding="utf-8")))
        if name not in NOT_USES.get(path.name, ())
    ]

    assert not internal, listed("use a public name, or add this one to docs/api.yml and run `make api`:", internal)


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("from dbgrains.workflows.runs.store import (\n    Change as C,\n)", "dbgrains.workflows.runs.store.Change"),
        ("See `dbgrains.workflows.runs.store.Change`.", "dbgrains.workflows.runs.store.Change"),
        ("A `Cluster` has a `RunStore`.", "RunStore"),
        ("await sim.sleep(sim.timeline.now)", "sim.timeline"),
        ("`Topics.busiest`", "Topics.busiest"),
    ],
)
def test_each_kind_of_use_is_found(text, name):
    assert internal_names(text) == {name}


def internal_names(text):
    paths = set(filter(is_definition, [*imports(text), *re.findall(r"\bdbgrains(?:\.\w+)+", text)]))
    classes = set(re.findall(r"`([A-Z]\w+)[`(.]", text)) & package_classes() - set(re.findall(r"class (\w+)", text))
    attributes = {".".join(pair) for pair in set(re.findall(r"\b(\w+)\.(?=(\w+))", text)) if is_internal_member(*pair)}
    return (paths - PUBLIC.keys()) | (classes - PUBLIC_WORDS) | attributes


def imports(text):
    for module, names in re.findall(r"from (dbgrains[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
        yield from (f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names))


def is_definition(path):
    """False for a module, and for other dotted words, such as the kind `dbgrains.topic`."""
    try:
        return not inspect.ismodule(pkgutil.resolve_name(path))
    except AttributeError:
        return False


@cache
def is_internal_member(owner, member):
    """True if a class that `owner` may stand for has this member, and none of them records it."""
    paths = [f"dbgrains.{name}" for name in VARIABLES.get(owner, [owner]) if PUBLIC.get(f"dbgrains.{name}") == "class"]
    if any(is_recorded(path, member) for path in paths):
        return False
    return any(member in dir(cls) or has_instance_attribute(cls, member) for cls in map(pkgutil.resolve_name, paths))


def is_recorded(path, member):
    """The fields of settings and other dataclasses are recorded as the parameters of their constructors."""
    constructor = PUBLIC.get(f"{path}.__init__") or PUBLIC.get(f"{path.replace('.', '.config.', 1)}.__init__", "")
    return f"{path}.{member}" in PUBLIC or member in re.findall(r"\w+", constructor)


@cache
def package_classes():
    texts = (path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py"))
    return {name for text in texts for name in re.findall(r"^class (\w+)", text, re.MULTILINE)}
