"""A finished simulation leaves memory."""

import gc
import weakref

from dbgrains import Grain, State
from tests.support.simulation import plain_stage, run_on_member


class Player(Grain, transactional=True):
    rating = State(int, default=0, index=True)

    async def win(self) -> None:
        self.rating.value += 1


def test_cluster_that_has_searched_an_index_is_collected():
    async def search(cluster):
        await cluster.grain(Player, "ada").win()
        assert await cluster.find(Player, Player.rating > 0).count() == 1
        return weakref.ref(cluster)

    cluster = run_on_member(search, plain_stage(Player))
    gc.collect()

    assert cluster() is None
