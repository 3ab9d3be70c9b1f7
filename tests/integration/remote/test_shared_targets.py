"""A member resolves the name of a grain once, however many processes call it."""

from dbgrains import Grain
from dbgrains.testing.cluster_fixture import cluster_of


class Cart(Grain):
    async def size(self) -> int:
        return 0


async def test_identity_is_resolved_once_for_all_callers(monkeypatch):
    async with cluster_of(1, kinds=[Cart]) as fixture:
        registry, resolved = fixture.members[0].system.registry, []
        finder = registry.finder
        monkeypatch.setattr(registry, "finder", lambda name: resolved.append(name) or finder(name))

        for _ in range(3):
            client = await fixture.add_client()
            assert await client.grain(Cart, "ada").size() == 0

    assert [name for name in resolved if "ada" in name] == ["@place/cart/ada"]
