"""A deep value is either refused, or loads again."""

from dataclasses import dataclass, field

import pytest

from dbgrains import Cluster, Grain, GrainError, State


@dataclass
class Comment:
    text: str = ""
    replies: list[Comment] = field(default_factory=list)


class Thread(Grain, transactional=True):
    root = State(Comment, default_factory=Comment)

    async def grow(self, levels: int) -> None:
        for _ in range(levels):
            self.root.value = Comment(replies=[self.root.value])

    async def depth(self) -> int:
        self.context.deactivate()
        comment, levels = self.root.value, 0
        while comment.replies:
            comment, levels = comment.replies[0], levels + 1
        return levels


@pytest.mark.parametrize("levels", [200, 400, 900, 5000])
async def test_an_accepted_tree_loads_after_a_reactivation(levels):
    async with Cluster("forum", kinds=[Thread]) as cluster:
        thread = cluster.grain(Thread, "main")
        try:
            await thread.grow(levels)
        except GrainError:
            assert levels > 400
            levels = 0

        assert [await thread.depth(), await thread.depth()] == [levels, levels]
