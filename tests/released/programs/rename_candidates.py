"""Two fields of one type are renamed together. Prints the findings of `migrate --schema-file`."""

import json
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

SOURCE = """
from dataclasses import dataclass
from dbgrains import Cluster, Grain, State

@dataclass
class Name:
    {}: str = ""
    {}: str = ""

class Person(Grain, transactional=True):
    name = State(Name)

cluster = Cluster("shop", kinds=[Person])
"""


def migrate(fields, *options):
    program = Path(directory, f"with_{fields[0]}.py")
    program.write_text(SOURCE.format(*fields))
    command = [sys.executable, "-m", "dbgrains", "migrate", "--program", program.name, "--schema-file", "schema.json"]
    return subprocess.run([*command, *options], cwd=directory, stdout=subprocess.PIPE, check=False)


with TemporaryDirectory() as directory:
    migrate(("first", "last"))
    done = migrate(("given", "family"), "--json")
    print("exit code:", done.returncode)
    for finding in json.loads(done.stdout)["findings"]:
        print(finding["name"], [name for name in ("given", "family") if repr(name) in finding["consequence"]])
