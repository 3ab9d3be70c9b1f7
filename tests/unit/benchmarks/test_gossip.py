"""The size of a gossip exchange is limited, regardless of the cluster's size."""

from benchmarks.membership.gossip import EXCHANGE_SIZES, exchange_bytes


def test_exchange_size_plateaus():
    sizes = {count: exchange_bytes(count) for count in EXCHANGE_SIZES}

    assert sizes[10] < 2_000
    assert sizes[1000] < 1.3 * sizes[100] < 16_000
