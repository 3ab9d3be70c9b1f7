"""Generates the source of workflows, and edits it as a deployment would.

Each statement has an id that survives edits. The program reports outcomes under that id to its `run`, an `OfflineRun`.
"""

import itertools
from dataclasses import dataclass, field
from random import Random
from textwrap import indent

SECONDS = (1, 2, 3, 5, 8, 13)
ADDED_ID = 1000


@dataclass
class Node:
    id: int
    kind: str
    seconds: int | None = None
    name: str = ""
    """The name of a signal or function."""
    model: str = "Plain"
    is_jittered: bool = False
    blocks: list[list[Node]] = field(default_factory=list)
    branches: list[Node] = field(default_factory=list)
    """The calls that a `gather`, `race` or `wait_for` awaits."""

    def walk(self):
        yield self
        for child in itertools.chain(self.branches, *self.blocks):
            yield from child.walk()

    def find(self, *kinds):
        return [node for node in self.walk() if node.kind in kinds]

    def timed(self):
        return [node for node in self.walk() if node.seconds]

    def places(self):
        """The block and index of each statement."""
        return [(block, index) for node in self.walk() for block in node.blocks for index in range(len(block))]


def generate(draw: Random) -> Node:
    ids = itertools.count()

    def function(depth):
        number = next(ids)
        return Node(number, "function", name=f"part_{number}", blocks=[block(depth)])

    def block(depth):
        return [statement(depth) for _ in range(draw.randint(1, 2) if depth else 4)]

    def leaf():
        kind = draw.choice(("step", "step", "child", "sleep", "sleep", "wait", "wait"))
        is_timed = kind == "sleep" or (kind == "wait" and draw.random() < 0.6)
        return Node(next(ids), kind, draw.choice(SECONDS) if is_timed else None, name=draw.choice("abc"))

    def statement(depth):
        if draw.random() < 0.4 + depth * 0.3:
            return leaf()
        node = Node(next(ids), draw.choice(("timeout", "wait_for", "gather", "race", "loop", "if", "finally", "saga")))
        if node.kind in ("timeout", "wait_for") or (node.kind == "race" and draw.random() < 0.5):
            node.seconds = draw.choice(SECONDS)
        match node.kind:
            case "gather" | "race":
                node.branches = [function(depth + 1) if draw.random() < 0.6 else leaf() for _ in range(2)]
            case "wait_for":
                node.branches = [function(depth + 1)]
            case "timeout" | "loop":
                node.blocks = [block(depth + 1)]
            case _:
                node.blocks = [block(depth + 1), block(depth + 1)]
        return node

    return function(0)


# --- edits: each changes a program in place, or raises IndexError if it finds no place ----------------------


def change_nothing(program, draw):
    pass


def change_duration(program, draw):
    node = draw.choice(program.timed())
    node.seconds = draw.choice([seconds for seconds in SECONDS if seconds != node.seconds])


def change_all_durations(program, draw):
    for node in program.timed():
        node.seconds = draw.choice(SECONDS)


def add_jitter(program, draw):
    for node in program.timed():
        node.is_jittered = True


def add_default_field(program, draw):
    draw.choice(program.find("wait")).model = "Defaulted"


def add_required_field(program, draw):
    draw.choice(program.find("wait")).model = "Strict"


def rename_signal(program, draw):
    draw.choice(program.find("wait")).name = "d"


def rename_functions(program, draw):
    for node in program.find("function")[1:]:
        node.name += "_renamed"


def add_timeout(program, draw):
    block, index = draw.choice(program.places())
    node = block[index]
    if node.kind == "wait" and not node.seconds:
        node.seconds = draw.choice(SECONDS)
    else:
        block[index] = Node(ADDED_ID, "timeout", draw.choice(SECONDS), blocks=[[node]])


def remove_timeout(program, draw):
    draw.choice([node for node in program.timed() if node.kind != "sleep"]).seconds = None


def add_step(program, draw):
    block, index = draw.choice(program.places())
    block.insert(index, Node(ADDED_ID, draw.choice(("step", "child"))))


def remove_step(program, draw):
    _remove(program, draw.choice(program.find("step", "child")))


def add_sleep(program, draw):
    block, index = draw.choice(program.places())
    block.insert(index, Node(ADDED_ID, "sleep", draw.choice(SECONDS)))


def remove_sleep(program, draw):
    _remove(program, draw.choice(program.find("sleep")))


def add_under_patched(program, draw):
    block, index = draw.choice(program.places())
    added = Node(ADDED_ID + 1, draw.choice(("step", "child", "sleep", "wait")), draw.choice(SECONDS), name="a")
    block.insert(index, Node(ADDED_ID, "patched", blocks=[[added]]))


def swap_branches(program, draw):
    draw.choice(program.find("gather", "race")).branches.reverse()


def swap_statements(program, draw):
    block, index = draw.choice([(block, index) for block, index in program.places() if index])
    block[index - 1], block[index] = block[index], block[index - 1]


def _remove(program, node):
    [block for block, index in program.places() if block[index] is node].pop().remove(node)


# --- source -------------------------------------------------------------------------------------------------

CALLS = {
    "function": "{node.name}(run)",
    "step": "run.step('step {node.id}')",
    "child": "run.child('child {node.id}')",
    "sleep": "asyncio.sleep({seconds})",
    "wait": "workflow.wait('{node.name}', {node.model}, timeout=duration({seconds}))",
}
CONTROL_FLOW = {
    "gather": "await asyncio.gather({tasks}, return_exceptions=True)",
    "loop": "for _ in range(2):\n{blocks[0]}",
    "if": "if await run.step('step {node.id}') % 2:\n{blocks[0]}\nelse:\n{blocks[1]}",
    "patched": "if workflow.patched('edit'):\n{blocks[0]}",
    "finally": "try:\n{blocks[0]}\nfinally:\n{blocks[1]}",
    "saga": "try:\n{blocks[0]}\nexcept BaseException:\n{blocks[1]}\n    raise",
}
WITH_OUTCOME = {
    "timeout": "async with asyncio.timeout({seconds}):\n{blocks[0]}",
    "wait_for": "await asyncio.wait_for({calls[0]}, {seconds})",
    "race": (
        "done, pending = await asyncio.wait([{tasks}], timeout={seconds}, return_when='FIRST_COMPLETED')\n"
        "outcome += sorted(task.get_name() for task in done)\n"
        "for task in pending: task.cancel()"
    ),
} | {kind: f"outcome.append(await {call})" for kind, call in CALLS.items()}


def source_of(program: Node) -> str:
    """The method is `part_0`."""
    return "\n".join(_fill("async def {node.name}(run):\n{blocks[0]}\n", node) for node in program.find("function"))


def _statement(node):
    if node.kind in CONTROL_FLOW:
        return _fill(CONTROL_FLOW[node.kind], node)
    body = indent(_fill(WITH_OUTCOME[node.kind], node), "    ")
    return f"with suppress(TimeoutError), run.observe({node.id}) as outcome:\n{body}"


def _fill(template, node):
    calls = {branch.id: _fill(CALLS[branch.kind], branch) for branch in node.branches}
    return template.format(
        node=node,
        seconds=f"{node.seconds} * run.jitter()" if node.is_jittered else node.seconds,
        blocks=[indent("\n".join(map(_statement, block)) or "pass", "    ") for block in node.blocks],
        calls=list(calls.values()),
        tasks=", ".join(f"run.watch({number}, asyncio.create_task({call}))" for number, call in calls.items()),
    )
