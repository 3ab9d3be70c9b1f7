"""The map: a square city that is divided into tiles, with one topic per tile. Coordinates are in kilometers."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Position:
    x: float
    y: float
    timestamp: float
    """Seconds since the epoch, by the vehicle's clock. Orders the reports of one vehicle."""


@dataclass(frozen=True)
class Area:
    """A rectangle that includes its left and top edges."""

    left: float
    top: float
    right: float
    bottom: float

    def __contains__(self, position: Position) -> bool:
        return self.left <= position.x < self.right and self.top <= position.y < self.bottom

    def overlaps(self, other: Area) -> bool:
        return (
            self.left < other.right and other.left < self.right and self.top < other.bottom and other.top < self.bottom
        )


CITY_KM = 16
TILE_KM = 4
CITY = Area(0, 0, CITY_KM, CITY_KM)
RESTRICTED_ZONE = Area(9, 5, 10.5, 6.5)

TILES = {
    f"tile/{x}/{y}": Area(x, y, x + TILE_KM, y + TILE_KM)
    for x in range(0, CITY_KM, TILE_KM)
    for y in range(0, CITY_KM, TILE_KM)
}
"""The area of each topic."""


def topic_of(position: Position) -> str:
    """The topic of the tile that contains a position."""
    return f"tile/{int(position.x // TILE_KM) * TILE_KM}/{int(position.y // TILE_KM) * TILE_KM}"


def topics_of(area: Area) -> list[str]:
    """The topics of the tiles that overlap an area."""
    return [topic for topic, tile in TILES.items() if tile.overlaps(area)]
