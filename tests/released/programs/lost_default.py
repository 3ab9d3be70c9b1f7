"""A field gains a default and loses it again. Prints the exit code of `migrate --schema-file` for each release."""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

SOURCE = """
from dataclasses import dataclass
from dbgrains import Cluster, Grain, State

@dataclass
class Invoice:
    tax: int{}

class Customer(Grain, transactional=True):
    invoice = State(Invoice)

cluster = Cluster("shop", kinds=[Customer])
"""

with TemporaryDirectory() as directory:
    for number, default in enumerate(("", " = 0", "")):
        program = Path(directory, f"release{number}.py")
        program.write_text(SOURCE.format(default))
        options = ["--program", program.name, "--schema-file", "schema.json"]
        command = [sys.executable, "-m", "dbgrains", "migrate", *options]
        print(subprocess.run(command, cwd=directory, stdout=sys.stderr, check=False).returncode)
