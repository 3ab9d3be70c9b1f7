"""Map .proto names to Python names."""

import keyword
import re
from typing import Final

_TAKEN: Final = frozenset(
    {
        "abstractmethod", "float",  # used in generated classes
        "cluster_identity", "cluster_kind", "context", "on_receive", "on_started", "on_stopped", "on_stopping",
    }
)  # fmt: skip
"""Reserved names, which generated methods must not use."""
_WORD: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def snake_case(name: str) -> str:
    """`GetCurrentValue` -> `get_current_value`, `HTTPStatus` -> `http_status`."""
    return _WORD.sub("_", name).lower()


def method_name(rpc: str) -> str:
    """Return the Python name of an RPC method, with a trailing underscore if the name is reserved."""
    name = snake_case(rpc)
    return f"{name}_" if keyword.iskeyword(name) or name in _TAKEN else name


def grain_file(proto: str) -> str:
    """Return the path of the generated grain module: `shop/counter.proto` -> `shop/counter_grain.py`."""
    return f"{_module(proto).replace('.', '/')}_grain.py"


def message_module(proto: str) -> str:
    """Return the name of protoc's message module: `shop/counter.proto` -> `shop.counter_pb2`."""
    return f"{_module(proto)}_pb2"


def is_importable(module: str) -> bool:
    """True if an `import` statement can name the module."""
    return all(part.isidentifier() and not keyword.iskeyword(part) for part in module.split("."))


def alias(module: str) -> str:
    """Return a unique import alias for a module, using protoc's scheme."""
    return module.replace("_", "__").replace(".", "_dot_")


def relative(module: str, importer: str) -> tuple[str, str]:
    """Return PACKAGE and NAME for a relative `from PACKAGE import NAME` of `module` in `importer`."""
    *target_package, name = module.split(".")
    importer_package = importer.split(".")[:-1]
    shared = 0
    for importer_part, target_part in zip(importer_package, target_package, strict=False):
        if importer_part != target_part:
            break
        shared += 1
    levels_up = len(importer_package) - shared
    dots = "." * (levels_up + 1)  # a single dot is the importer's package
    return dots + ".".join(target_package[shared:]), name


def absolute(module: str, prefix: str) -> tuple[str, str]:
    """Return PACKAGE and NAME for an absolute `from PACKAGE import NAME` of `module` under `prefix`."""
    package, _, name = f"{prefix}.{module}".strip(".").rpartition(".")
    return package, name


def _module(proto: str) -> str:
    """Return the module name of a .proto. As in protoc, a dot in the file name separates packages."""
    return proto.removesuffix(".proto").replace("-", "_").replace("/", ".")
