"""Generate grains from .proto files.

Start reading with `plugin`: protoc runs it as `protoc-gen-dbgrains`. It reads the services of a file (`model`) and
writes a Python module for them (`render`); `names` turns names of a .proto into names of Python.

Most users don't call protoc themselves. `command` is `python -m dbgrains.codegen`, which runs protoc and the plugin and
adapts protoc's own modules for the messages (`messages`). `build_hook` does this when hatch builds a package.

Nothing here imports the runtime. The generated modules do: `dbgrains.api.generated` is what they share.
"""
