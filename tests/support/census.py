"""Count what some objects hold in memory, by the attribute that holds it, so that a leak has a name."""

import asyncio
import gc
import logging
import sys
from collections import Counter, deque
from types import CodeType, FrameType, FunctionType, ModuleType

CONTAINERS = (dict, list, set, deque, bytearray)
NOT_FOLLOWED = (type, ModuleType, CodeType, FrameType, logging.Logger, str, bytes, int, float, type(None))


def census(*roots, skip=()):
    """Count all that `roots` and the globals of dbgrains reach, except through the classes and attributes in `skip`.

    Objects count under their class, such as "Future". Entries of containers count under the nearest attribute, such as
    "MemberList._waiting[]", which also finds leaks of strings and numbers.
    """
    counts, seen = Counter(), {}
    queue = deque([*(("root", root) for root in roots), *_globals()])
    while queue:
        holder, one = queue.popleft()
        if id(one) in seen or issubclass(type(one), NOT_FOLLOWED) or _is_cancelled_timer(one):
            continue
        seen[id(one)] = one
        if holder in skip or type(one).__name__ in skip:
            continue
        counts[type(one).__name__] += 1
        if isinstance(one, CONTAINERS):
            counts[f"{holder}[]"] += sum(not _is_cancelled_timer(entry) for entry in one)
        queue.extend(_references(holder, one))
    return counts


def _globals():
    for name, module in list(sys.modules.items()):
        if name.startswith("dbgrains."):
            yield from ((f"{name}.{key}", value) for key, value in vars(module).items() if not key.startswith("__"))


def _references(holder, one):
    cls = type(one)
    if cls is FunctionType:  # its globals would lead to the whole process
        return [(one.__qualname__, cell) for cell in one.__closure__ or ()]
    named = []
    if cls.__module__.startswith("dbgrains."):
        state = object.__getstate__(one)
        for attributes in state if isinstance(state, tuple) else (state,):  # a pair if the class has slots
            named += [(f"{cls.__name__}.{name}", value) for name, value in (attributes or {}).items()]
    return named + [(holder, other) for other in gc.get_referents(one)]


def _is_cancelled_timer(one):
    """A virtual loop keeps these in its heap until their deadline, while a real one purges them."""
    return type(one) is tuple and len(one) == 3 and isinstance(one[2], asyncio.TimerHandle) and one[2].cancelled()
