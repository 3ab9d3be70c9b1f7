"""Finds the calls of `workflow.wait` in a workflow's source.

A replay stops where its journal ends, so it does not reach the wait for a signal that has arrived early. Only the
source tells which type that wait expects. The search follows the async functions and private methods that the method
names. It finds no type that is a local variable or an argument.
"""

import ast
import inspect
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple, TypeGuard

from dbgrains.util.introspection import captured_values, module_of, source_text
from dbgrains.workflows.functions import WorkflowFunctions

UNKNOWN: Final = sentinel("UNKNOWN")
"""The value of an expression that can only be evaluated in a run."""


class DeclaredWait(NamedTuple):
    names: re.Pattern[str]
    """Matches the names of the signals that it may wait for."""
    value_type: object
    """May be `UNKNOWN`."""

    @property
    def has_known_name(self) -> bool:
        """True if at least a part of the name is constant."""
        return bool(self.names.pattern.replace(".*", ""))


@lru_cache(maxsize=1024)
def declared_waits(method: Callable[..., object], owner: type) -> Sequence[DeclaredWait]:
    waits: list[DeclaredWait] = []
    pending, seen = [inspect.unwrap(method)], set[object]()
    while pending:
        if (function := pending.pop()) not in seen:
            seen.add(function)
            with suppress(OSError, SyntaxError, TypeError):  # its source is missing
                source = _Source(function, owner)
                waits += source.waits()
                pending += source.helpers()
    return waits


class _Source:
    """One function, with the values of the names that are the same in each of its calls."""

    def __init__(self, function: Callable[..., object], owner: type) -> None:
        self._nodes = list(ast.walk(ast.parse(source_text(function))))
        self._names = function.__globals__ | captured_values(function)
        self._locals = {node.arg for node in self._nodes if isinstance(node, ast.arg)}
        self._locals |= {node.id for node in self._nodes if isinstance(node, ast.Name) and type(node.ctx) is ast.Store}
        self._locals.discard("self")
        self._names["self"] = owner

    def waits(self) -> Iterator[DeclaredWait]:
        for node in self._nodes:
            if isinstance(node, ast.Call) and node.args and self._function_named(node.func) is WorkflowFunctions.wait:
                value_type = self._value_of(node.args[1]) if len(node.args) > 1 else Any
                yield DeclaredWait(re.compile(self._pattern_of(node.args[0]), re.DOTALL), value_type)

    def helpers(self) -> Iterator[Callable[..., object]]:
        for node in self._nodes:
            function = self._function_named(node)
            is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
            if function is not None and is_async and not module_of(function).startswith(("asyncio.", "dbgrains.")):
                yield function

    def _function_named(self, node: ast.AST) -> Callable[..., object] | None:
        value = self._value_of(node) if _is_dotted_name(node) else None
        function = value.__func__ if type(value) is MethodType else value  # `isinstance` would wake a lazy proxy
        return inspect.unwrap(function) if type(function) is FunctionType else None

    def _pattern_of(self, node: ast.expr) -> str:
        if isinstance(node, ast.JoinedStr):
            return "".join(map(self._pattern_of, node.values))
        name = self._value_of(node) if isinstance(node, ast.Constant) or _is_dotted_name(node) else UNKNOWN
        return re.escape(name) if isinstance(name, str) else ".*"

    def _value_of(self, node: ast.expr) -> object:
        if any(isinstance(child, ast.Name) and child.id in self._locals for child in ast.walk(node)):
            return UNKNOWN
        try:
            return eval(compile(ast.Expression(node), "<workflow>", "eval"), self._names)
        except Exception:  # noqa: BLE001  such as an attribute that only an instance has
            return UNKNOWN


def _is_dotted_name(node: ast.AST) -> TypeGuard[ast.Name | ast.Attribute]:
    return _is_dotted_name(node.value) if isinstance(node, ast.Attribute) else isinstance(node, ast.Name)
