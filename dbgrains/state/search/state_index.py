"""StateIndex: an index on several fields of one state value.

    class Ticket(Grain, transactional=True):
        data = State(TicketData)
        inbox = StateIndex(data, "tenant", "status", "due")

`fields` encodes the indexed fields so that a condition on the first ones is one range of entries. Everything else is as
for `State(index=True)`.
"""

from collections.abc import Mapping, Sequence
from copy import copy
from functools import cached_property
from typing import Any, Final, NamedTuple, Self

from dbgrains.config import described
from dbgrains.errors import ConfigError
from dbgrains.state.declaration import Declaration, declarations_of
from dbgrains.state.search.fields import FieldIndex, FieldsCodec, codec_at
from dbgrains.state.search.index import Condition, TypedCondition
lazy from dbgrains.state.value import State

_OPERATORS: Final = {"lt": "<", "lte": "<=", "gt": ">", "gte": ">=", "startswith": "startswith"}


class _Test(NamedTuple):
    path: str
    operator: str
    value: object


class StateIndex:
    """Declares an index on fields of a `State` that holds a dataclass or a pydantic model.

    ```python
    data = State(TicketData)
    inbox = StateIndex(data, "tenant", "status", "due")
    by_country = StateIndex(data, "customer.country", "created")
    ```

    Search it with `cluster.find(Ticket, Ticket.inbox.where(tenant="acme"))`. The fields that a search does not fix sort
    its results. A field that is None sorts last, and a grain whose whole value is None has no entry.

    A field has a type that `State(index=True)` accepts, and all fields together have at most 1,024 bytes. Cursors
    reveal them, so a secret, `repr=False` or `exclude=True` field raises ConfigError, as does a misspelt one.

    When a deployment adds or removes an `upgrade` function, a member compares up to 1,000 grains with their entries. If
    the function changes an indexed value of one, such as dollars to cents, queries fail until the index is rebuilt
    after the deployment. Otherwise the old entries keep serving them, and can miss a rare converted value. Old members
    also miss the values that new ones have saved. To rule both out, rename the index in the same deployment. On an old
    member, a page that has a converted value raises the retryable StorageUnavailableError.

    An entry has the fields as they loaded when it was written. If you change the validator or default of an indexed
    field, or add one with a factory, `dbgrains migrate` updates the affected grains once you accept the edit.
    """

    def __init__(self, state: State[Any], *fields: str) -> None:
        given: object = state
        if not isinstance(given, Declaration) or not given._is_value:
            raise ConfigError(f"StateIndex: got {described(state)}; expected a State of the same class")
        if not fields or not all(isinstance(field, str) for field in fields) or len(set(fields)) < len(fields):
            raise ConfigError(
                f"StateIndex: got {fields!r:.80}; expected the names of distinct fields, as in "
                'StateIndex(data, "tenant", "due")'
            )
        self._state, self._paths = state, fields
        self._attribute, self._owner_name = "", ""

    def __set_name__(self, owner: type, attribute: str) -> None:
        self._attribute, self._owner_name = attribute, owner.__qualname__

    def __get__(self, grain: object, owner: type) -> Self:
        """This index on the state as `owner` declares or inherits it."""
        indexes = (index for state in declarations_of(owner) for index in state._field_indexes)
        return next((index for index in indexes if isinstance(index, type(self)) and index._what == self._what), self)

    def where(self, /, **conditions: object) -> Condition:
        """The condition for `cluster.find` that the first fields have these values.

        ```python
        Ticket.inbox.where(tenant="acme", status="open")
        Ticket.inbox.where(tenant="acme", status="open", due__gte=monday, due__lt=sunday)
        Ticket.by_country.where(customer__country="NZ")
        ```

        The next field can take a range, with the suffixes `__lt`, `__lte`, `__gt`, `__gte` and `__startswith`. A range
        never includes None. Raises TypeError if the conditions skip a field.
        """
        tests = []
        for keyword, value in conditions.items():
            paths = {path.replace(".", "__"): path for path in self._paths}
            name, _, suffix = keyword.rpartition("__")
            name, operator = (
                (keyword, "==") if keyword in paths or suffix not in _OPERATORS else (name, _OPERATORS[suffix])
            )
            tests.append(_Test(paths.get(name, name.replace("__", ".")), operator, value))
        return self._condition(tests)

    @property
    def _what(self) -> str:
        """Class and attribute, for errors."""
        return f"{self._owner_name}.{self._attribute}"

    def _on(self, state: State[Any]) -> Self:
        """This index for a class that has `state` in place of the declared one."""
        found = copy(self)
        vars(found).pop("_index", None)
        vars(found).pop("_codec", None)
        found._state = state
        return found

    @cached_property
    def _codec(self) -> FieldsCodec:
        """Raises ConfigError for a field that cannot be indexed, and NameError if the type is not defined yet."""
        return FieldsCodec(self._what, self._state._codec.node, self._paths)

    @cached_property
    def _index(self) -> FieldIndex:
        state, codec = self._state, self._codec
        codec.encode(state._given)  # raises if the default cannot be indexed
        default = state._has_factory if state._given is None else codec.encode_default(state._given)
        return FieldIndex(self._attribute, codec, default=repr((state.name, default)).encode())

    def _typed_condition(self, conditions: Sequence[TypedCondition]) -> Condition:
        """The condition for fields that a user has typed, as in `tenant=acme` or `inbox.tenant=acme`."""
        tests = []
        for name, operator, text in conditions:
            path = name if name in self._paths else name.removeprefix(f"{self._attribute}.")
            is_parsed = path in self._paths and operator != "startswith"
            tests.append(_Test(path, operator, self._codec.typed(path, text) if is_parsed else text))
        return self._condition(tests)

    def _condition(self, tests: Sequence[_Test]) -> Condition:
        equal = {test.path: test.value for test in tests if test.operator == "=="}
        bounds = [test for test in tests if test.operator != "=="]
        ranged = list(dict.fromkeys(test.path for test in bounds))
        if len(ranged) > 1 or len(equal) + len(bounds) < len(tests) or not equal.keys().isdisjoint(ranged):
            raise TypeError(f"{self._what}: a field takes one value or a range, and only one field can take a range")
        count = len(equal)
        if equal.keys() != set(self._paths[:count]) or ranged != list(self._paths[count : count + len(ranged)]):
            raise TypeError(self._advice(equal, ranged))
        values = [equal[path] for path in self._paths[:count]]
        entries = self._codec.range_of(values, [(test.operator, test.value) for test in bounds])
        text = ", ".join(f"{path} {operator} {value!r:.80}" for path, operator, value in tests)
        return Condition(self, entries, f"{self._what}: {text}")

    def _advice(self, equal: Mapping[str, object], ranged: Sequence[str]) -> str:
        """Name the index that these conditions need."""
        given = [*(path for path in self._paths if path in equal), *(path for path in equal if path not in self._paths)]
        given += ranged
        last = max((position for position, path in enumerate(self._paths) if path in given), default=-1)
        needed = ", ".join(f'"{path}"' for path in (*given, *self._paths[last + 1 :]))
        unknown = [path for path in given if path not in self._paths]
        for path in unknown:
            try:
                codec_at(self._what, self._state._codec.node, path)
            except ConfigError as error:
                return f"{error}. The suffixes of a range are {', '.join(f'__{operator}' for operator in _OPERATORS)}"
        skipped = next((path for path in self._paths if path not in equal), "")
        problem = f"it has no field {unknown[0]!r}" if unknown else f"this search has no value for {skipped!r}"
        return (
            f"{self._what}: {problem}. A search fixes the first of its fields, {', '.join(self._paths)}. "
            f"This one needs StateIndex({self._state._attribute}, {needed})"
        )
