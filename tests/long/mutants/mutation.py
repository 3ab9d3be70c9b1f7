"""Mutations: small mistakes that a programmer could make, found in the syntax tree of a file.

Only what functions do is changed. Annotations, defaults, log lines and the texts of errors stay as they are.
"""

import ast
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

COMPARISONS: dict[type[ast.cmpop], tuple[type[ast.cmpop], ...]] = {
    ast.Lt: (ast.LtE, ast.GtE),
    ast.LtE: (ast.Lt, ast.Gt),
    ast.Gt: (ast.GtE, ast.LtE),
    ast.GtE: (ast.Gt, ast.Lt),
    ast.Eq: (ast.NotEq,),
    ast.NotEq: (ast.Eq,),
    ast.Is: (ast.IsNot,),
    ast.IsNot: (ast.Is,),
    ast.In: (ast.NotIn,),
    ast.NotIn: (ast.In,),
}
"""Each comparison with its edge, if it has one, and its opposite."""

FUNCTIONS = {"min": "max", "max": "min", "any": "all", "all": "any"}

CONSTANTS = {
    "bool": ("True", "False"),
    "int": ("0",),
    "float": ("0.0",),
    "str": ('""',),
    "bytes": ('b""',),
    "list": ("[]",),
    "dict": ("{}",),
    "tuple": ("()",),
}
"""What a function may return instead, by its type."""

LOG_METHODS = {"debug", "info", "warning", "error", "critical", "exception"}

PLAIN = ast.Name | ast.Attribute | ast.Call | ast.Await
"""Conditions without an operator that could be the wrong one."""

PROBE_EVENT = "mutants.probe"

UNCHANGED = {"__repr__", "__str__"}

CONSTRUCTORS = {"__init__", "__post_init__", "__new__"}
"""Nothing works without one of their assignments, so each test would notice."""


@dataclass(frozen=True)
class Mutation:
    """One mistake: the bytes of a file from `start` to `end` become `text`."""

    line: int
    start: int
    end: int
    text: str

    def apply(self, source: bytes) -> bytes:
        """The file with the mistake."""
        return source[: self.start] + self.text.encode() + source[self.end :]

    def shown(self, source: bytes) -> tuple[str, str]:
        """The changed code before and after, each on one line."""
        first, last = source.rfind(b"\n", 0, self.start) + 1, source.find(b"\n", self.end)
        before, after = source[first : self.start].decode(), source[self.end : last].decode()
        was = source[self.start : self.end].decode()
        return " ".join(f"{before}{was}{after}".split()), " ".join(f"{before}{self.text}{after}".split())


def mutations(source: bytes) -> list[Mutation]:
    """All mutations of a file, from its first line to its last."""
    finder = _Finder(source)
    finder.visit(ast.parse(source))
    return sorted(finder.found, key=lambda mutation: (mutation.start, mutation.end, mutation.text))


def with_probes(source: bytes, numbered: Mapping[int, Mutation]) -> bytes:
    """The file without mistakes, but raising an audit event with a mutation's number whenever its code runs."""
    insertions = list[tuple[int, int, str]]()
    for number, mutation in numbered.items():
        probe = f"__import__('sys').audit({PROBE_EVENT!r}, {number})"
        if mutation.text == "pass":
            insertions.append((mutation.start, -mutation.end, f"{probe}; "))
        else:
            insertions += [(mutation.start, -mutation.end, f"({probe} or ("), (mutation.end, 0, "))")]
    for offset, _, text in sorted(insertions, reverse=True):  # from the end, and from the inside out
        source = source[:offset] + text.encode() + source[offset:]
    return source


class _Finder(ast.NodeVisitor):
    """Walks through a file, and notes the mistakes that can be made in its functions."""

    def __init__(self, source: bytes) -> None:
        self.found: list[Mutation] = []
        self._source = source
        self._line_starts = [0]
        for line in source.splitlines(keepends=True):
            self._line_starts.append(self._line_starts[-1] + len(line))
        self._function: ast.FunctionDef | ast.AsyncFunctionDef | None = None

    # --- where mistakes are made --------------------------------------------------------------------------

    def visit(self, node: ast.AST) -> None:
        if self._function is not None:
            for text in _replacements(node):
                self._replace(node, text)
            if _may_be_missing(node, in_constructor=self._function.name in CONSTRUCTORS):
                self._replace(node, "pass")
            if isinstance(node, ast.If | ast.While | ast.IfExp) and isinstance(node.test, PLAIN):
                self._replace(node.test, f"(not {ast.unparse(node.test)})")
        super().visit(node)

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        if node.name not in UNCHANGED:
            self._visit_body(node, node)

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> None:
        self.visit_FunctionDef(node)

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        self._visit_body(node, None)

    def visit_Return(self, node: ast.Return) -> None:
        if self._function is not None and node.value is not None and not isinstance(node.value, ast.Constant):
            for text in _constants_of(self._function.returns):
                self._replace(node.value, text)
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        if _is_log_line(node):
            return
        if self._function is not None and isinstance(node.func, ast.Name) and node.func.id in FUNCTIONS:
            self._replace(node.func, FUNCTIONS[node.func.id])
        self.generic_visit(node)

    # --- where none are -----------------------------------------------------------------------------------

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        if node.value is not None:
            self.visit(node.value)

    def visit_match_case(self, node: ast.match_case) -> None:
        for part in (*([node.guard] if node.guard else []), *node.body):
            self.visit(part)

    def visit_Assert(self, node: ast.Assert) -> None:
        """Assertions tell the type checkers what always holds."""

    def visit_Raise(self, node: ast.Raise) -> None:
        """A `raise` is left out as a whole."""

    def visit_JoinedStr(self, node: ast.JoinedStr) -> None:
        """An f-string is a message, and is not mutated."""

    def _visit_body(
        self,
        node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef,
        function: ast.FunctionDef | ast.AsyncFunctionDef | None,
    ) -> None:
        outer, self._function = self._function, function
        for statement in node.body:
            self.visit(statement)
        self._function = outer

    def _replace(self, node: ast.AST, text: str) -> None:
        assert isinstance(node, ast.expr | ast.stmt)
        assert node.end_lineno is not None
        assert node.end_col_offset is not None
        start = self._line_starts[node.lineno - 1] + node.col_offset
        end = self._line_starts[node.end_lineno - 1] + node.end_col_offset
        if self._source[start:end] != text.encode():
            self.found.append(Mutation(node.lineno, start, end, text))


def _replacements(node: ast.AST) -> Iterator[str]:
    """Expressions that a programmer could write instead by mistake."""
    match node:
        case ast.Compare(left, operators, others):
            for place, operator in enumerate(operators):
                for wrong in COMPARISONS[type(operator)]:
                    changed = [*operators[:place], wrong(), *operators[place + 1 :]]
                    yield _in_parentheses(ast.Compare(left, changed, others))
        case ast.BoolOp(operator, values):
            yield _in_parentheses(ast.BoolOp(ast.Or() if isinstance(operator, ast.And) else ast.And(), values))
        case ast.UnaryOp(ast.Not(), operand):
            yield _in_parentheses(operand)
        case ast.BinOp(left, ast.Add() | ast.Sub() as operator, right) if not _has_text(left, right):
            yield _in_parentheses(ast.BinOp(left, ast.Sub() if isinstance(operator, ast.Add) else ast.Add(), right))
        case ast.Constant(bool(value)):
            yield str(not value)
        case ast.Constant(int(value)):
            yield str(value + 1)


def _may_be_missing(node: ast.AST, *, in_constructor: bool) -> bool:
    """True for a statement that a programmer could forget."""
    match node:
        case ast.Expr(ast.Call() as call) | ast.Expr(ast.Await(ast.Call() as call)):
            return not _is_log_line(call)
        case ast.Assign([ast.Attribute() | ast.Subscript(), *_]):
            return not in_constructor
        case ast.AugAssign() | ast.Delete() | ast.Raise() | ast.Continue() | ast.Return(None):
            return True
    return False


def _constants_of(annotation: ast.expr | None) -> tuple[str, ...]:
    declared = "" if annotation is None else ast.unparse(annotation)
    return ("None",) if declared.endswith("| None") else CONSTANTS.get(declared.partition("[")[0], ())


def _in_parentheses(expression: ast.expr) -> str:
    return f"({ast.unparse(expression)})"


def _has_text(*operands: ast.expr) -> bool:
    return any(
        isinstance(one, ast.JoinedStr) or (isinstance(one, ast.Constant) and isinstance(one.value, str | bytes))
        for one in operands
    )


def _is_log_line(call: ast.Call) -> bool:
    return isinstance(call.func, ast.Attribute) and call.func.attr in LOG_METHODS
