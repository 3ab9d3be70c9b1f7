"""Generates grains from the text of a .proto file."""

from pathlib import Path

import grpc_tools
from google.protobuf.compiler.plugin_pb2 import CodeGeneratorRequest
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc

from dbgrains.codegen.command import CommandError, options_directory
from dbgrains.codegen.names import grain_file
from dbgrains.codegen.plugin import respond

HEAD = """syntax = "proto3";
package shop;
import "google/protobuf/empty.proto";
import "dbgrains/grain_options.proto";
message M { int32 x = 1; }
"""


def generated(
    tmp_path: Path, text: str, *, name: str = "cart.proto", parameter: str = "", encoding: str = "utf-8"
) -> str:
    """Generate the grains of one .proto, or raise CommandError. protoc runs in this process, for speed."""
    (tmp_path / name).write_bytes((HEAD + text).encode(encoding))
    described = tmp_path / "described"
    roots = [f"-I{root}" for root in (tmp_path, options_directory(), Path(grpc_tools.__path__[0]) / "_proto")]
    told = ["--include_imports", "--include_source_info", f"--descriptor_set_out={described}"]
    assert protoc.main(["protoc", *roots, *told, name]) == 0
    protos = FileDescriptorSet.FromString(described.read_bytes()).file
    response = respond(CodeGeneratorRequest(file_to_generate=[name], proto_file=protos, parameter=parameter))
    if response.error:
        raise CommandError(response.error)
    (file,) = response.file
    assert file.name == grain_file(name)
    return file.content
