"""`dbgrains run` is PID 1, and gets SIGTERM while it imports the application."""

import subprocess
import tempfile
from pathlib import Path

from tests.released.programs._pid1 import as_pid1

with tempfile.TemporaryDirectory() as folder:
    Path(folder, "shop.py").write_text("import signal; signal.raise_signal(signal.SIGTERM); raise SystemExit(3)")
    command = [*as_pid1("from dbgrains.cli import main; main()"), "run", "shop"]
    code = subprocess.run(command, cwd=folder, check=False).returncode
print("exit code", 128 - code if code < 0 else code)
