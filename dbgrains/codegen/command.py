"""`python -m dbgrains.codegen FILES --proto-path DIR --out DIR`: generate messages and grains.

It writes protoc's Python output (`_pb2.py` and `_pb2.pyi`) for the given files and their imports, and a grain module
for each given file with services. `--check` writes nothing, and fails if a file is stale. Start with `generate`.
"""

import argparse
import importlib.util
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from google.protobuf.compiler.plugin_pb2 import CodeGeneratorRequest
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from dbgrains.codegen.messages import adapt, protobuf_of, without_protobuf
from dbgrains.codegen.names import grain_file, message_module
from dbgrains.codegen.plugin import read_options, respond
from dbgrains.codegen.render import SIGNATURE

OPTIONS: Final = "dbgrains/grain_options.proto"


_HELP: Final = {
    "File not found": "Name the folder in which each import is found: --proto-path DIR, several times if need be",
    "invalid UTF-8": "An option in a .proto has text that is not UTF-8: save the file as UTF-8",
}
"""Hints for protoc errors, keyed by a substring of the message."""


class CommandError(Exception):
    """Code generation failed. The message is shown to the user."""


@dataclass(frozen=True)
class Job:
    """The inputs, output directory and options of one generator run."""

    files: Sequence[Path]
    proto_paths: Sequence[Path]
    out: Path
    imports: str = "absolute"
    package: str = ""

    @property
    def parameter(self) -> str:
        return ",".join([f"imports={self.imports}", *([f"package={self.package}"] if self.package else [])])


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command. Returns 0 on success, and 1 for errors or stale files. Usage errors exit with 2."""
    parser = argparse.ArgumentParser(
        prog="python -m dbgrains.codegen", description="Generate grains from .proto files."
    )
    parser.add_argument("files", nargs="*", type=Path, metavar="FILE", help="a .proto; one at least has services")
    parser.add_argument(
        "--proto-path", "--proto_path", "-I", dest="proto_paths", action="append", type=Path, metavar="DIR",
        help="where files and their imports are found; several times if need be (default: here)",
    )  # fmt: skip
    parser.add_argument("--out", type=Path, default=Path(), metavar="DIR", help="where to write (default: here)")
    parser.add_argument("--imports", choices=["absolute", "relative"], default="absolute", help="between the modules")
    parser.add_argument("--package", default="", metavar="NAME", help="the package that absolute imports begin with")
    parser.add_argument("--check", action="store_true", help="write nothing; fail when something is stale")
    parser.add_argument(
        "--include-dir", action="store_true", help="print where dbgrains/grain_options.proto is, for protoc's own -I"
    )
    given = parser.parse_args(arguments)
    if given.include_dir:
        sys.stdout.write(f"{options_directory()}\n")
        return 0
    if not given.files:
        parser.error("the following arguments are required: FILE")
    job = Job(given.files, given.proto_paths or [Path()], given.out, given.imports, given.package)
    try:
        if not given.check:
            write(job)
            return 0
        stale = stale_files(job)
    except CommandError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    if stale:
        lines = "".join(f"  {path}: {why}\n" for path, why in stale.items())
        sys.stderr.write(f"not what would be written:\n{lines}Generate again, without --check.\n")
    return 1 if stale else 0


def write(job: Job) -> list[Path]:
    """Write the generated files and return their paths. Also delete the modules of removed services."""
    generated = generate(job)
    for path in left_over(job, generated):
        path.unlink()
    for path, text in generated.items():
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        except OSError as error:
            raise CommandError(f"{path}: it cannot be written: {error}") from error
    return list(generated)


def stale_files(job: Job) -> dict[Path, str]:
    """Return the files that are missing, outdated or obsolete, each with the reason."""
    generated = generate(job)
    on_disk = {path: path.read_text(encoding="utf-8") for path in generated if path.exists()}
    stale: dict[Path, str] = {}
    for path, text in generated.items():
        if path not in on_disk:
            stale[path] = "it is missing"
        elif without_protobuf(on_disk[path]) != without_protobuf(text):
            module = path.with_suffix(".py")  # stubs have no version header
            before, now = protobuf_of(on_disk.get(module, "")), protobuf_of(generated[module])
            stale[path] = "it differs" if before in ("", now) else f"protobuf {before} wrote it, and this is {now}"
    return stale | dict.fromkeys(left_over(job, generated), "its .proto has no services any more")


def left_over(job: Job, generated: Iterable[Path]) -> list[Path]:
    """Return previously generated grain modules whose .proto no longer has services."""
    modules = (job.out / grain_file(_name_in(job.proto_paths, file)) for file in job.files)
    return [
        path
        for path in modules
        if path not in generated and path.exists() and SIGNATURE in path.read_text(encoding="utf-8")
    ]


def generate(job: Job) -> dict[Path, str]:
    """Return the contents of all files of `job`, by path. Raises CommandError on failure."""
    for path in [*job.proto_paths, *job.files]:
        if not path.exists() and not any((root / path).exists() for root in job.proto_paths):
            raise CommandError(f"{path}: there is no such file or directory")
    for path in job.files:
        if path.is_dir():
            raise CommandError(f"{path}: this is a folder; name the files in it, such as {path}/*.proto")
    names = [_name_in(job.proto_paths, file) for file in job.files]
    protoc = find_protoc()
    roots = [f"-I{root}" for root in [*job.proto_paths, options_directory()]]
    with tempfile.TemporaryDirectory() as directory:
        described = Path(directory) / "described"
        _run(
            [*protoc, *roots, "--include_imports", "--include_source_info", f"--descriptor_set_out={described}", *names]
        )
        protos = FileDescriptorSet.FromString(described.read_bytes()).file
        request = CodeGeneratorRequest(file_to_generate=names, proto_file=protos, parameter=job.parameter)
        response = respond(request)
        if response.error:
            raise CommandError(response.error)
        own = [
            proto.name for proto in protos if proto.name != OPTIONS and not proto.name.startswith("google/protobuf/")
        ]
        out = Path(directory) / "out"
        out.mkdir()
        _run([*protoc, *roots, f"--python_out={out}", f"--pyi_out={out}", *own])
        modules = {message_module(name) for name in own}
        imports = read_options(job.parameter)
        texts = {
            str(path.relative_to(out)): adapt(path.read_text(encoding="utf-8"), path.relative_to(out), modules, imports)
            for path in sorted(out.rglob("*_pb2.py*"))
        }
    texts |= {file.name: file.content for file in response.file}
    if not imports.relative and not imports.package:
        _warn_of_shadowed(job.out, {name.partition("/")[0] for name in texts if "/" in name})
    return {job.out / name: text for name, text in texts.items()}


def _warn_of_shadowed(out: Path, folders: Iterable[str]) -> None:
    """Warn about generated directories that are shadowed by an importable module of the same name."""
    for folder in sorted(folders):
        if (out / folder / "__init__.py").exists():  # the user's own package
            continue
        found = importlib.util.find_spec(folder)
        if found is not None and found.origin is not None:
            sys.stderr.write(
                f"{out / folder}: `import {folder}` finds {found.origin} and not what is generated here; generate "
                "into a package, with --package NAME or --imports relative\n"
            )


def find_protoc() -> list[str]:
    """Return the protoc command: from grpcio-tools if it is installed, otherwise from PATH."""
    if importlib.util.find_spec("grpc_tools") is not None:
        import grpc_tools

        return [sys.executable, "-m", "grpc_tools.protoc", f"-I{Path(grpc_tools.__path__[0]) / '_proto'}"]
    found = shutil.which("protoc")
    if found is None:
        raise CommandError(
            "there is no protoc: pip install 'dbgrains[codegen]' brings one, or install protoc and put it on PATH"
        )
    return [found]


def options_directory() -> Path:
    """Return the include directory of `dbgrains/grain_options.proto`, in an installation or a checkout."""
    installed = Path(__file__).parent / "include"
    return installed if installed.exists() else Path(__file__).parents[2] / "protos"


def _name_in(roots: Sequence[Path], file: Path) -> str:
    """Return the path of a file relative to its proto path."""
    for root in roots:  # try the unresolved path first, so that a symlink keeps its own location
        if file.exists() and file.absolute().is_relative_to(root.absolute()):
            return file.absolute().relative_to(root.absolute()).as_posix()
    for root in roots:
        if file.exists() and file.resolve().is_relative_to(root.resolve()):
            return file.resolve().relative_to(root.resolve()).as_posix()
    for root in roots:
        if not file.is_absolute() and (root / file).exists():
            return file.as_posix()
    raise CommandError(
        f"{file}: it is not below any --proto-path ({', '.join(map(str, roots))}); add --proto-path {file.parent}"
    )


def _run(command: Sequence[str]) -> None:
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        output = done.stderr.decode(errors="replace").strip()  # it may quote a line that is not UTF-8
        hints = [hint for symptom, hint in _HELP.items() if symptom in output]
        message = "\n".join([output, *hints])
        raise CommandError(message or f"protoc failed with exit code {done.returncode}")
