"""Generate grains from .proto files.

Start with `plugin`, which protoc runs as `protoc-gen-dbgrains`. `model` parses the services of a file, `render` writes
their Python module, and `names` maps .proto names to Python names.

Most users run `python -m dbgrains.codegen` (`command`) instead of protoc. It runs protoc and the plugin, then patches
protoc's message modules (`messages`). `build_hook` runs that step in a Hatch build.

This package does not import the runtime. Generated modules use it through `dbgrains.api.generated`.
"""
