"""A cluster holds no more after its second hour than after its first. `make age` runs weeks."""

import pytest

from tests.simulation.support.ageing import growth


@pytest.mark.gate
@pytest.mark.parametrize("use", ["idle", "steady"])
def test_nothing_grows_with_age(use):
    assert growth(hours=1, is_idle=use == "idle", seed=1) == {}
