"""The generated protobuf code is up to date, and runs on every supported protobuf version."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from dbgrains.wire import remote_pb2

ROOT = Path(__file__).resolve().parents[2]


def test_generated_code_is_current(tmp_path: Path):
    pytest.importorskip("grpc_tools.protoc", reason="the generator is not installed")
    protos = ROOT / "protos"
    out = tmp_path / "descriptors"
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", f"--descriptor_set_out={out}"]
    subprocess.run([*command, "dbgrains/remote.proto"], check=True)

    fresh = FileDescriptorSet.FromString(out.read_bytes()).file[0]
    for message in fresh.message_type:
        for field in message.field:
            field.ClearField("json_name")  # generated code omits it if it can be derived from the name
    committed = FileDescriptorProto.FromString(remote_pb2.DESCRIPTOR.serialized_pb)

    assert committed == fresh, "run: make protos"


def test_generated_code_supports_oldest_protobuf():
    generated = (ROOT / "dbgrains" / "wire" / "remote_pb2.py").read_text(encoding="utf-8")
    pyproject = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    required = re.search(r'"protobuf>=([\d.]+)', pyproject)
    version = re.search(r"Protobuf Python Version: ([\d.]+)", generated)

    assert required is not None and version is not None
    assert version[1] == required[1]
