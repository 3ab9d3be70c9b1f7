"""Read the annotations, signatures and code of user functions.

Python evaluates annotations when they are first read (PEP 649). That has two consequences:

- An annotation may name a class that is defined later, or imported only for type checkers. `inspect.signature` and
  `__annotations__` then raise NameError. Here such a name becomes a `ForwardRef`, and only resolving it can fail.
- Annotations see the finished class, so a method `set` hides the builtin in `set[str]`. Here they see `class_scope`.
"""

import gc
import inspect
import textwrap
import typing
from annotationlib import Format, call_annotate_function, get_annotations
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from types import CellType, CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any


def signature(function: Callable[..., object]) -> inspect.Signature:
    """Like `inspect.signature`, but undefined names in annotations are no error."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def attribute_owners(cls: type) -> dict[str, type]:
    """For each attribute of `cls`, the class in whose body it is defined: `cls`, or the nearest base."""
    return {name: base for base in reversed(cls.__mro__) for name in vars(base)}


def annotations_of(owner: Any) -> dict[str, Any]:
    """The annotations that a function or class itself declares. They may contain forward references."""
    annotate = getattr(owner, "__annotate__", None)
    if not isinstance(annotate, FunctionType) or "__classdict__" not in annotate.__code__.co_freevars:
        return get_annotations(owner, format=Format.FORWARDREF)
    # The compiler passes the class namespace in this closure cell. Evaluating the annotations as strings instead
    # would lose the other cells: the local variables of enclosing functions.
    closure = tuple(
        CellType(class_scope(cell.cell_contents)) if name == "__classdict__" else cell
        for name, cell in zip(annotate.__code__.co_freevars, annotate.__closure__ or (), strict=True)
    )
    scoped = FunctionType(annotate.__code__, annotate.__globals__, closure=closure)
    return call_annotate_function(scoped, Format.FORWARDREF, owner=owner)


def class_scope(namespace: Mapping[str, object]) -> dict[str, Any]:
    """The names of a class body that an annotation can mean: all but methods, state fields and other descriptors."""
    return {name: value for name, value in namespace.items() if not hasattr(type(value), "__get__")}


def type_hints(owner: Any, names: Mapping[str, object] | None = None, *, include_extras: bool = True) -> dict[str, Any]:
    """Like `typing.get_type_hints`, with `names` as local names. Raises NameError for an undefined name."""
    if not isinstance(owner, type) and hasattr(function := inspect.unwrap(owner), "__globals__"):
        owner = SimpleNamespace(
            __annotations__=annotations_of(owner),
            __globals__=function.__globals__,
            __type_params__=getattr(owner, "__type_params__", ()),
        )
    return typing.get_type_hints(owner, localns=None if names is None else dict(names), include_extras=include_extras)


def resolve(annotation: Any, owner: Any, names: Mapping[str, object] | None = None) -> Any:
    """Resolve the forward references in one annotation of `owner`. Raises NameError for an undefined name."""
    holder = type("holder", (), {"__annotations__": {"it": annotation}, "__module__": owner.__module__})
    scope = {variable.__name__: variable for variable in getattr(owner, "__type_params__", ())} | dict(names or {})
    return typing.get_type_hints(holder, getattr(owner, "__globals__", None), scope, include_extras=True)["it"]


# --- code and closures --------------------------------------------------------------------------------------


def source_text(function: Callable[..., object]) -> str:
    """The function's source, without its indentation. Raises OSError or TypeError if it has none."""
    return textwrap.dedent(inspect.getsource(function))


def captured_values(function: Callable[..., object]) -> dict[str, object]:
    """The variables of enclosing functions that `function` uses, except those that have no value yet."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values


def objects_named_by(function: Callable[..., object]) -> list[object]:
    """The objects that a function refers to: globals, closure variables, and attributes of modules."""
    plain = inspect.unwrap(function)
    if not isinstance(plain, FunctionType):
        return []
    try:
        names = inspect.getclosurevars(plain)
    except ValueError:  # a closure variable is not assigned yet
        return []
    found = [*names.nonlocals.values(), *names.globals.values()]
    modules = [item for item in found if isinstance(item, ModuleType)]
    return found + [vars(module)[name] for module in modules for name in names.unbound if name in vars(module)]


def uses_only_literals(function: FunctionType) -> bool:
    """True for the like of `lambda: ["en"]`, which has no parameters and refers to no names."""
    code = function.__code__
    return not (code.co_names or code.co_freevars or code.co_argcount)


def original_name(function: FunctionType) -> str:
    """The module and qualified name of a function's `def`, which `functools.wraps` does not replace."""
    return f"{function.__globals__.get('__name__')} {function.__code__.co_qualname}"


def is_generated(method: FunctionType) -> bool:
    """True if it was compiled from a string and renamed afterwards, as `@dataclass` does."""
    return method.__code__.co_filename == "<string>" and method.__code__.co_qualname != method.__qualname__


def positional_count(function: Callable[..., object]) -> int:
    """The number of its own positional parameters, whatever `__signature__` or `__wrapped__` claim."""
    return function.__code__.co_argcount


def module_of(defined: object) -> str:
    """The name of the module of a class or function. Empty without one, as for some generated Protobuf classes."""
    module = getattr(defined, "__module__", None)
    return module if isinstance(module, str) else ""


def code_of(defined: object) -> CodeType | None:
    """The code of a function below its decorators. None for any other object."""
    code = getattr(inspect.unwrap(defined) if callable(defined) else defined, "__code__", None)
    return code if isinstance(code, CodeType) else None


def items_in(containers: Iterable[object]) -> list[object]:
    """The items, values, keys and fields of containers and records, collected in C. String keys may be missing."""
    return gc.get_referents(*containers)


def attribute_count(instance: object, known: str) -> int:
    """The number of attributes, in slots too, of an object that has one named `known`.

    `vars` would give the object a `__dict__`, which takes 250 bytes for good.
    """
    values = [referent for referent in gc.get_referents(instance) if referent is not type(instance)]
    return sum(len(value) if type(value) is dict and known in value else 1 for value in values)
