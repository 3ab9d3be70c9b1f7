"""The id of a run, and the grain that it names."""

from typing import NamedTuple
from urllib.parse import unquote

from dbgrains.errors import InvalidIdentityError
from dbgrains.model.identity import encoded, key_form


class RunName(NamedTuple):
    """The kind and identity of a run's own grain."""

    kind: str
    """The workflow, such as `order.fulfil`."""
    identity: str
    """The identity of the workflow's grain, a slash, and the percent-encoded key."""

    @classmethod
    def of(cls, workflow: str, owner_identity: str, key: str) -> RunName:
        return cls(workflow, f"{owner_identity}/{encoded(key)}")

    @classmethod
    def parse(cls, run_id: object) -> RunName:
        kind, _, identity = run_id.partition("/") if isinstance(run_id, str) else ("", "", "")
        name = cls(unquote(kind), identity)
        if not (name.owner_kind and name.owner_identity):
            raise InvalidIdentityError(f"workflow: got {run_id!r:.80}; expected the `id` of a run")
        return name

    @property
    def id(self) -> str:
        return f"{encoded(self.kind)}/{self.identity}"

    @property
    def key_form(self) -> str:
        return key_form(self.kind, self.identity)

    @property
    def owner_kind(self) -> str:
        return self.kind.rpartition(".")[0]

    @property
    def owner_identity(self) -> str:
        return self.identity.rpartition("/")[0]
