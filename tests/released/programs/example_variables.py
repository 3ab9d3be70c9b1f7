"""A manifest gives an example its database by the example's own variable. No cluster is started."""

import importlib
import os
import sys
from pathlib import Path
from unittest.mock import patch

import dbgrains

EXAMPLES = Path(dbgrains.__file__).parents[1] / "examples"
URLS = {"REDIS": "redis://localhost", "POSTGRES": "postgresql://localhost/shop"}

for example, module in {"agent": "agent_web", "booking": "booking", "chat": "chat"}.items():
    sys.path.insert(0, str(EXAMPLES / example))
    for database, url in URLS.items():
        variable = f"{example.upper()}_{database}"
        with patch.dict(os.environ, {variable: url}, clear=True):
            print(variable, type(importlib.import_module(module).new_cluster().provider).__name__)
