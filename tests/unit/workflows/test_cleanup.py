"""The cleanup blocks that the bytecode shows are those of the syntax tree, on the Python that runs this test."""

import ast
import asyncio
import dis
from pathlib import Path
from random import Random
from types import CodeType

import pytest

import dbgrains
from dbgrains.workflows.replay.cleanup import depths_in
from tests.simulation.workflows.cancellation import generate

pytestmark = pytest.mark.slow

BODIES = {
    "empty": "pass",
    "constant": "return 1",
    "raise": "raise f()",
    "break": "if await f(): break",
    "continue": "continue",
    "endless": "while True: await f()",
    "with": "async with f(), f(): return await f()",
    "comprehension": "[await f() async for _ in f() if f()]",
    "yield": "yield f()",
    "long": "; ".join(["await f()"] * 40),
}
PROGRAM = """
async def method():
    while await f():
        try:
            {body}
        finally:
            await f(
                f() if x else f(),
            )
            try:
                await f()
            except* f() as group:
                await f()
            else:
                with f():
                    [f() for _ in f()]
            finally:
                while await f():
                    async for _ in f():
                        f()
        await f()
    while f():
        try:
            await f()
        except f() as error:
            {body}
        except:
            f()
        else:
            f()
"""


def depths_by_syntax(node, depth=0):
    """Yield the position of each call and `await`, with the number of cleanup blocks around it."""
    if isinstance(node, ast.Call | ast.Await):
        yield (node.lineno, node.end_lineno, node.col_offset, node.end_col_offset), depth
    for field, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST):
                yield from depths_by_syntax(child, depth + (field in ("handlers", "finalbody")))


def depths_by_bytecode(code, outer=0):
    """A nested function continues at the depth of its definition, as it does in the syntax tree."""
    depths = depths_in(code)
    for one in dis.get_instructions(code):
        depth = outer + depths.get(one.offset, 0)
        if isinstance(one.argval, CodeType):
            yield from depths_by_bytecode(one.argval, depth)
        elif one.opname in ("CALL", "CALL_KW", "CALL_FUNCTION_EX", "SEND"):
            yield one.positions, depth


def compare(source):
    """Assert that both agree. Returns the number of compared instructions that are in cleanup."""
    expected = dict(depths_by_syntax(ast.parse(source)))
    found = [one for one in depths_by_bytecode(compile(source, "<source>", "exec")) if one[0] in expected]
    assert [(where, depth) for where, depth in found if depth != expected[where]] == [], source
    return sum(depth > 0 for _, depth in found)


@pytest.mark.parametrize("body", BODIES)
def test_every_exit_from_try(body):
    assert compare(PROGRAM.format(body=BODIES[body]))


def test_generated_workflows():
    assert sum(compare(generate(Random(seed))) for seed in range(10)) > 100


@pytest.mark.parametrize("package", [asyncio, dbgrains.workflows], ids=["asyncio", "workflows"])
@pytest.mark.thorough
def test_real_code(package):
    files = Path(package.__file__).parent.glob("*.py")

    assert sum(compare(file.read_text(encoding="utf-8")) for file in files) > 20
