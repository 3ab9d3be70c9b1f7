"""The event loop of async tests and documentation examples: uvloop, or asyncio's with DBGRAINS_TEST_LOOP=asyncio."""

import importlib
import os
import sys

LOOP = os.environ.get("DBGRAINS_TEST_LOOP") or ("asyncio" if sys.platform == "win32" else "uvloop")
new_event_loop = importlib.import_module(LOOP).new_event_loop
