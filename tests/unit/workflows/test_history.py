"""The values in a run's history."""

import pytest

from dbgrains import workflow
from tests.unit.workflows.shop import shown_to_operators, start


@pytest.mark.parametrize(
    "content",
    [b"%PDF-1.7", b"\xa1\xff", b"\x81\x80\x00", b"\x91" * 2000],
    ids=["no msgpack", "invalid string", "unhashable key", "deep nesting"],
)
async def test_binary_result_is_shown_as_bytes(cluster, content):
    async def render() -> bytes:
        return content

    run = await start(cluster, lambda _: workflow.step("render", render))
    await run.result()

    (step,) = (await shown_to_operators(cluster, run.id)).rows

    assert step.value.startswith(repr(content[:3])[:-1])
    assert step.value.endswith(f"({len(content):,} bytes)")
