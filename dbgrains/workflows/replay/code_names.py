"""Reads from the bytecode of a function what it does, and which names it uses. `code_digest` looks those up."""

import dis
from collections.abc import Iterator, Sequence
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Final, NamedTuple

STEP: Final = "step"
"""The attribute that starts a function step, as in `workflow.step` and `workflow.options(...).step`."""


class Path(NamedTuple):
    """A variable and the attributes that follow it, as in `settings.EMAIL.subject`."""

    variable: str
    """Empty if the attributes belong to the result of an expression."""
    attributes: tuple[str, ...]
    is_global: bool
    is_called: bool


class Import(NamedTuple):
    """An import statement inside a function. `name` is empty unless it has the form `from module import name`."""

    module: str
    level: int
    name: str
    variable: str


class CodeNames(NamedTuple):
    text: str
    """The instructions with their constants, but without line numbers, jump distances and the docstring."""
    uses: Sequence[Path | Import | CodeType]
    """In their order. A code object is a lambda or an inner function."""
    assigned: frozenset[str]
    """The global and nonlocal variables that it assigns to."""


def own_code_of(function: FunctionType) -> CodeType:
    """For a decorator's wrapper, that is not the code of the function that it wraps."""
    return function.__code__


@lru_cache(maxsize=4096)
def names_in(code: CodeType) -> CodeNames:
    instructions = [
        instruction
        for instruction in dis.get_instructions(code)
        if instruction.opname not in ("NOP", "NOT_TAKEN", "EXTENDED_ARG")
    ]
    assigned = {
        instruction.argval
        for instruction in instructions
        if instruction.opname == "STORE_GLOBAL"
        or (instruction.opname == "STORE_DEREF" and instruction.argval in code.co_freevars)
    }
    return CodeNames("\n".join(map(_text_of, instructions)), list(_uses_in(instructions)), frozenset(assigned))


def _text_of(instruction: dis.Instruction) -> str:
    argument = instruction.argval
    if instruction.opcode in dis.hasjump or isinstance(argument, CodeType):
        return instruction.opname
    if isinstance(argument, frozenset):  # its order differs between processes
        argument = sorted(map(repr, argument))
    return f"{instruction.opname} {argument!r}"


def _uses_in(instructions: Sequence[dis.Instruction]) -> Iterator[Path | Import | CodeType]:
    module, level = "", 0
    for position, instruction in enumerate(instructions):
        if isinstance(instruction.argval, CodeType):
            yield instruction.argval
        elif instruction.opname == "IMPORT_NAME":  # it follows the level and the list of names
            module, level = instruction.argval, instructions[position - 2].argval
            if (stored := instructions[position + 1]).opname.startswith("STORE_"):
                yield Import(module, level, "", _first_name(stored))
        elif instruction.opname == "IMPORT_FROM":
            yield Import(module, level, instruction.argval, _first_name(instructions[position + 1]))
        elif _is_variable(instruction) or (
            _is_attribute(instruction) and not _continues_path(instruction, instructions[position - 1])
        ):
            yield _path_at(instructions, position)


def _path_at(instructions: Sequence[dis.Instruction], start: int) -> Path:
    first, end = instructions[start], start + 1
    while _continues_path(instructions[end], instructions[end - 1]):
        end += 1
    last = instructions[end - 1]
    # For a call, the interpreter pushes a slot for `self`: in an instruction of its own, or by the lowest bit.
    has_self_slot = last.opname in ("LOAD_GLOBAL", "LOAD_ATTR", "LOAD_SUPER_ATTR") and bool((last.arg or 0) & 1)
    is_called = has_self_slot or instructions[end].opname == "PUSH_NULL"
    attributes = tuple(instruction.argval for instruction in instructions[start:end] if _is_attribute(instruction))
    # One instruction may handle two local variables. Any attributes belong to the second.
    variable = "" if _is_attribute(first) else first.argval[-1] if isinstance(first.argval, tuple) else first.argval
    return Path(variable, attributes, first.opname == "LOAD_GLOBAL", is_called)


def _first_name(instruction: dis.Instruction) -> str:
    return str(instruction.argval[0] if isinstance(instruction.argval, tuple) else instruction.argval)


def _is_variable(instruction: dis.Instruction) -> bool:
    return instruction.opname in ("LOAD_GLOBAL", "LOAD_DEREF") or "LOAD_FAST" in instruction.opname


def _is_attribute(instruction: dis.Instruction) -> bool:
    return instruction.opname in ("LOAD_ATTR", "LOAD_SUPER_ATTR")


def _continues_path(instruction: dis.Instruction, previous: dis.Instruction) -> bool:
    """An attribute of `super()` follows the variable `self`, but does not belong to its class."""
    return instruction.opname == "LOAD_ATTR" and (_is_variable(previous) or _is_attribute(previous))
