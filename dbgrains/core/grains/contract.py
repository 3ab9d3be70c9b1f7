"""Contracts: a kind and its methods, as both callers and hosts know them.

A contract is immutable. Generated code declares it, and `contract_reader` derives it from a grain class.
"""

from collections.abc import (
    Callable,
    Container,
    Iterable,
    Mapping,
)
from dataclasses import replace
from functools import cached_property

from dbgrains.core.grains.codec import TypedArguments, TypedValue
from dbgrains.core.grains.method import GrainMethod
from dbgrains.core.grains.streams import STREAM_MESSAGES
from dbgrains.errors import ConfigError
from dbgrains.logs.logger import get_logger
from dbgrains.model.contract import (
    ContractShape,
    ContractTypes,
    MethodTypes,
    decorator_differences,
    differences,
)
from dbgrains.model.identity import check_name
from dbgrains.serialization.description import CallDescriber
lazy from dbgrains.remote.serializer import Serializers

log = get_logger(__name__)


class WorkflowDeclaration:
    """The base class of a `@workflow` method in its class. `dbgrains.workflows` implements it."""

    __dbgrains__ = frozenset({"workflow"})

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function


class GrainContract:
    """A kind and its methods. `shape` and `fingerprint` are for comparing it with the contract in another process."""

    def __init__(
        self,
        kind: str,
        methods: Iterable[GrainMethod],
        *,
        owner: str,
        workflows: Iterable[GrainMethod] = (),
        declarations: Mapping[str, WorkflowDeclaration] | None = None,
        is_interface: bool = False,
    ) -> None:
        """`owner` names the class or service, for error messages."""
        self.kind = check_name("kind", kind)
        self.owner = owner
        self.is_interface = is_interface
        """True if its class has abstract methods, so that another class implements the kind."""
        self.methods: Mapping[str, GrainMethod] = {method.attribute: method for method in methods}
        self.workflows: Mapping[str, GrainMethod] = {method.attribute: method for method in workflows}
        """The signatures of the `@workflow` methods. No call of this kind can reach them."""
        self.declarations = declarations or {}
        """The workflows as their class defined them, even while a test has replaced one."""
        self.client: type | None = None
        """The class of references to these grains. `reference` creates it on first use."""

    def known_from(self, methods: Mapping[str, GrainMethod]) -> Mapping[GrainMethod, GrainMethod]:
        """Map this contract's methods to the ones that another class has already registered for the same kind.

        `methods` is keyed by full name. Raises ConfigError if the two classes are incompatible.
        """
        known = {method: methods[method.full_name] for method in self.methods.values() if method.full_name in methods}
        if not known:
            return {}
        # Without their types: a class that is redefined, as in a notebook, may differ in those (`warn_if_changed`).
        if found := differences(self._schemas_of(known), self._schemas_of(known.values())):
            raise ConfigError(
                f"{self.owner}: kind {self.kind!r} is defined twice in this process: {'; '.join(found)} (here: this "
                "class; there: the registered class). Use one class for both, or give one of them a different "
                "kind. After changing a class, create a new Cluster"
            )
        return known

    def warn_if_changed(self, first: GrainContract) -> None:
        """Warn if this redefines the class of `first` with different types. The cluster keeps `first`."""
        if first is not self and first.owner == self.owner and first.fingerprint != self.fingerprint:
            log.warning(
                "grain class has changed, and the cluster keeps the earlier one",
                kind=self.kind,
                help="fields that the earlier class lacks are dropped; create a new Cluster",
            )

    def warn_if_decorators_differ(self, first: GrainContract) -> None:
        """Compare an interface with another class of its kind in this process."""
        has_interface = self.is_interface or first.is_interface
        if has_interface and (found := decorator_differences(self.kind, self.decorators, first.decorators)):
            log.warning("kinds differ", kind=self.kind, here=self.owner, there=first.owner, differences=list(found))

    @property
    def decorators(self) -> dict[str, str]:
        """By method: the decorators that callers act on. The fingerprint omits them."""
        retried = {
            method.name: "@readonly or @idempotent" if method.repeatable else "" for method in self.methods.values()
        }
        return retried | dict.fromkeys(self.workflows, "@workflow")

    def register(self, serializers: Serializers, besides: Container[GrainMethod] = ()) -> None:
        """Register the messages of all methods except `besides`. Raises ConfigError if the kind is taken."""
        for cls in STREAM_MESSAGES:
            serializers.register(cls, f"dbgrains.{cls.__name__}")
        for method in self.methods.values():
            if method in besides:
                continue
            try:
                method.register(serializers)
            except ConfigError as error:
                raise ConfigError(f"{self.owner}: {error}") from error

    @cached_property
    def shape(self) -> ContractShape:
        """The signatures as plain data, which `differences` compares."""
        return replace(self.schemas, types=_types_of(self.methods.values()))

    @cached_property
    def fingerprint(self) -> str:
        """A hash of `shape`, which is the same in every process."""
        return self.schemas.fingerprint

    @cached_property
    def schemas(self) -> ContractShape:
        """`shape` without its types, which a member does not need in order to start."""
        return self._schemas_of(self.methods.values())

    def _schemas_of(self, methods: Iterable[GrainMethod]) -> ContractShape:
        return ContractShape(self.kind, tuple(method.shape() for method in methods))


def _types_of(methods: Iterable[GrainMethod]) -> ContractTypes | None:
    """None if an annotation cannot be described. The methods of generated code have only schemas."""
    describer, described = CallDescriber(), dict[str, MethodTypes]()
    try:
        for method in methods:
            if isinstance(method.arguments, TypedArguments):
                parameters = tuple(describer.type_of(parameter.annotation) for parameter in method.arguments.parameters)
                result = method.result.annotation if isinstance(method.result, TypedValue) else None
                described[method.name] = MethodTypes(parameters, describer.type_of(result))
    except Exception:  # noqa: BLE001 - evaluating an annotation can raise anything
        return None
    return ContractTypes(described, describer.classes)
