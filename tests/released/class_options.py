"""Class options for programs that run on both the checkout and old releases."""

import inspect
from typing import Any

from dbgrains import Grain

NOT_TRANSACTIONAL: dict[str, Any] = (
    {"transactional": False} if "transactional" in inspect.signature(Grain.__init_subclass__).parameters else {}
)
"""For `class Cart(Grain, **NOT_TRANSACTIONAL)`. State requires the option, but releases before 0.7.0 reject it."""
