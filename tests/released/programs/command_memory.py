"""Commands that fit into the free memory of a container still run."""

import io
import sys
from contextlib import redirect_stdout
from unittest.mock import patch

from dbgrains.cli import main

for free_mb, argument in [(20, "--version"), (20, "--help"), (45, "schema")]:
    with (
        patch("dbgrains.util.process_memory.available_bytes", return_value=free_mb * 2**20),
        patch.object(sys, "argv", ["dbgrains", argument]),
    ):
        try:
            with redirect_stdout(io.StringIO()):
                main()
        except SystemExit as exited:
            print(argument, exited.code)
