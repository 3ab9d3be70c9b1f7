"""`make soak` tells leaks from noise."""

import pytest

from tests.long.soak.growth import Growth


@pytest.mark.parametrize(
    ("descriptors", "is_leak"),
    [
        pytest.param([40 + sample // 8 for sample in range(180)], True, id="one per restart"),
        pytest.param([min(5 * sample, 150) for sample in range(180)], False, id="warm-up"),
        pytest.param([40] * 175 + [400] * 5, False, id="spike"),
    ],
)
def test_only_lasting_growth_is_leak(descriptors, is_leak):
    assert Growth.of("descriptors", descriptors).is_leak is is_leak
