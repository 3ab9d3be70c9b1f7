"""The location cache is bounded, expires unused entries, and evicts those of a failed member immediately."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.core.messaging.location_cache import LocationCache


class Now:
    def __init__(self) -> None:
        self.value = 0.0

    def __call__(self) -> float:
        return self.value


@pytest.fixture
def now() -> Now:
    return Now()


@pytest.fixture
def cache(now: Now) -> LocationCache:
    return LocationCache(count_max=3, ttl_s=10.0, now=now)


def test_put_then_get(cache):
    cache.put("user", "a/b", "h:1", "m1")

    place = cache.get("user", "a/b")

    assert (place.address, place.member_id, place.target) == ("h:1", "m1", "@place/user/a%2Fb")
    assert cache.get("user", "other") is None
    assert cache.get("order", "a/b") is None


def test_lru_eviction_spans_kinds(cache, now):
    for kind, identity in [("user", "1"), ("order", "1"), ("user", "2")]:
        cache.put(kind, identity, "h:1", "m1")
        now.value += 1
    cache.get("user", "1")

    cache.put("cart", "1", "h:1", "m1")

    assert cache.get("order", "1") is None
    assert len(cache) == 3
    assert cache.statistics().evicted == 1


def test_use_extends_lifetime(cache, now):
    cache.put("user", "1", "h:1", "m1")
    for _ in range(5):
        now.value += 9
        assert cache.get("user", "1") is not None

    now.value += 11

    assert cache.get("user", "1") is None
    assert (len(cache), cache.statistics().expired) == (0, 1)


def test_member_removal_evicts_its_locations(cache):
    cache.put("user", "1", "h:1", "m1")
    cache.put("user", "2", "h:2", "m2")
    cache.put("order", "1", "h:1", "m1")

    assert cache.forget_member("m1") == 2
    assert cache.forget_member("m1") == 0
    assert cache.get("user", "2") is not None
    assert len(cache) == 1


def test_stale_eviction_keeps_newer_location(cache):
    cache.put("user", "1", "h:1", "m1")
    cache.put("user", "1", "h:2", "m2")

    assert not cache.forget("user", "1", "m1")
    assert cache.forget("user", "1", "m2")
    assert not cache.forget("user", "1")


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["put", "get", "forget", "lose", "tick"]),
            st.sampled_from(["user", "order"]),
            st.sampled_from("12345"),
            st.sampled_from(["m1", "m2"]),
        )
    )
)
def test_indexes_stay_consistent(operations):
    now = Now()
    cache = LocationCache(count_max=4, ttl_s=5.0, now=now)
    for operation, kind, identity, member in operations:
        match operation:
            case "put":
                cache.put(kind, identity, "h:1", member)
            case "get":
                cache.get(kind, identity)
            case "forget":
                cache.forget(kind, identity, member)
            case "lose":
                cache.forget_member(member)
            case "tick":
                now.value += 1

        assert len(cache) <= 4
    left = len(cache)
    assert cache.forget_member("m1") + cache.forget_member("m2") == left
    assert len(cache) == 0


def test_unread_locations_expire():
    second = 0
    cache = LocationCache(count_max=1000, ttl_s=10, now=lambda: second)

    for second in range(100):
        cache.put("visitor", str(second), "a:1", "a")

    assert list(cache.locations["visitor"]) == [str(second) for second in range(89, 100)]
    assert cache.statistics().expired == 89
