"""`protoc-gen-dbgrains`, the protoc plugin. It reads parsed files from stdin and writes generated modules to stdout.

    protoc --python_out=out --pyi_out=out --dbgrains_out=out counter.proto
    protoc ... --dbgrains_opt=imports=relative
    protoc ... -I. -I$(python -m dbgrains.codegen --include-dir)

The last form is for files that import `dbgrains/grain_options.proto`.

The options are `imports=absolute` (the default), `imports=relative`, and `package=...`, a prefix for absolute imports.
Start with `respond`.
"""

import sys

from google.protobuf.compiler.plugin_pb2 import CodeGeneratorRequest, CodeGeneratorResponse
from google.protobuf.descriptor_pb2 import EDITION_MAX, EDITION_PROTO2

# Importing this registers the option extensions, so that protobuf parses them.
from dbgrains import grain_options_pb2  # noqa: F401
from dbgrains.codegen.model import ProtoError, read_files
from dbgrains.codegen.names import grain_file
from dbgrains.codegen.render import Imports, render


def main() -> int:
    """Run the plugin. Returns 0 even for errors in a .proto, which protoc reports itself."""
    request = CodeGeneratorRequest.FromString(sys.stdin.buffer.read())
    sys.stdout.buffer.write(respond(request).SerializeToString())
    return 0


def respond(request: CodeGeneratorRequest) -> CodeGeneratorResponse:
    """Return the generated files or an error. Warnings go to stderr, which protoc passes through."""
    response = CodeGeneratorResponse(
        supported_features=CodeGeneratorResponse.FEATURE_PROTO3_OPTIONAL
        | CodeGeneratorResponse.FEATURE_SUPPORTS_EDITIONS,
        minimum_edition=EDITION_PROTO2,
        maximum_edition=EDITION_MAX,  # editions affect only fields, which this plugin does not read
    )
    try:
        imports = read_options(request.parameter)
        files = read_files(request.proto_file, request.file_to_generate)
    except ProtoError as error:
        response.error = str(error)
        return response
    for file in files:
        sys.stderr.writelines(f"{line}\n" for line in file.left_out)
        if file.services:
            response.file.add(name=grain_file(file.name), content=render(file, imports))
    return response


def read_options(parameter: str) -> Imports:
    style, package = "absolute", ""
    for option in filter(None, parameter.split(",")):
        name, _, value = option.partition("=")
        if name == "imports" and value in ("absolute", "relative"):
            style = value
        elif name == "package" and all(part.isidentifier() for part in value.split(".")):
            package = value
        else:
            raise ProtoError(
                f"--dbgrains_opt={option}: not known; there are imports=absolute, imports=relative and package=NAME"
            )
    if style == "relative" and package:
        raise ProtoError("--dbgrains_opt: package= is for absolute imports, and these are relative")
    return Imports(relative=style == "relative", package=package)


if __name__ == "__main__":
    sys.exit(main())
