"""Code generation from .proto files, and the errors for unsupported input."""

import os
import re
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from dbgrains.codegen.build_hook import GrainBuildHook, job_of
from dbgrains.codegen.command import CommandError, find_protoc, main, options_directory
from dbgrains.codegen.names import absolute, alias, grain_file, message_module, method_name, relative
from tests.typing import generate as kept
from tests.unit.codegen.compiling import HEAD, generated


@pytest.mark.slow
def test_committed_modules_are_current():
    written = {path: text for path, text in kept.generated().items() if path.name.endswith("_grain.py")}

    assert len(written) == 2
    assert [path.name for path, text in written.items() if path.read_text(encoding="utf-8") != text] == [], (
        "read the difference, then: python -m tests.typing.generate"
    )


REFUSED = [
    ("", "cart.proto: there is no service, so there are no grains to generate"),
    (
        "service S {\n  rpc Feed (stream M) returns (M);\n}\n",
        "cart.proto:7: S.Feed is left out, because it takes a stream, which grains cannot",
    ),
    (
        "service S { rpc Note (M) returns (M) { option (dbgrains.method).oneway = true; } }\n",
        "cart.proto:6: S.Note is oneway, so it answers nothing: let it return google.protobuf.Empty",
    ),
    (
        "service S { rpc Get (M) returns (M) { option (dbgrains.method) = {readonly: true, reentrant: true}; } }\n",
        "S.Get is readonly and reentrant",
    ),
    (
        "service S { rpc Get (M) returns (M) { option (dbgrains.method).timeout_ms = 0; } }\n",
        "S.Get: timeout_ms is 0; leave it out, or say how long",
    ),
    (
        "service S { option (dbgrains.grain).idle_timeout_ms = 0; rpc Get (M) returns (M); }\n",
        "service S: idle_timeout_ms is 0",
    ),
    (
        "service S { rpc Get (M) returns (stream google.protobuf.Empty); }\n",
        "S.Get streams google.protobuf.Empty, which is always empty",
    ),
    (
        "service S {\n  rpc GetIt (M) returns (M);\n  rpc get_it (M) returns (M);\n}\n",
        "cart.proto:8: S.GetIt and S.get_it both need the Python name 'get_it'; rename one",
    ),
    (
        "service S { rpc Get (M) returns (M); rpc GetReenter (M) returns (M); }\n",
        "S.Get and S.GetReenter both need the Python name 'get_reenter'",
    ),
    (
        'service S { option (dbgrains.grain).kind = "a\\nb"; rpc Get (M) returns (M); }\n',
        "cart.proto:6: service S: kind 'a\\nb' has a control character",
    ),
    (
        "service S { rpc Note (M) returns (M) { option (dbgrains.method).timeout_ms = 3600001; } }\n",
        "cart.proto:6: S.Note: timeout_ms is 3600001; no call may take longer than an hour",
    ),
    (
        "service S { rpc _send (M) returns (M); }\n",
        "S._send: names that begin with an underscore are those of base classes",
    ),
    (
        "service MyCart { rpc Get (M) returns (M); }\nservice My_Cart { rpc Get (M) returns (M); }\n",
        "cart.proto:7: services MyCart and My_Cart would both be get_my_cart(); rename one",
    ),
    (
        'service A { option (dbgrains.grain).kind = "x"; rpc Get (M) returns (M); }\n'
        'service B { option (dbgrains.grain).kind = "x"; rpc Get (M) returns (M); }\n',
        "cart.proto:7: services A and B are both of kind 'x'",
    ),
]


@pytest.mark.parametrize(("text", "error"), REFUSED, ids=[error[:50] for _, error in REFUSED])
def test_unsupported_proto_is_rejected_with_location(tmp_path: Path, text: str, error: str):
    with pytest.raises(CommandError) as caught:
        generated(tmp_path, text)

    assert error in str(caught.value)


def test_client_streams_are_skipped_and_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    text = generated(
        tmp_path,
        "service Folder {\n  rpc Put (stream M) returns (M);\n  rpc Get (M) returns (M);\n}\n"
        "service Upload { rpc Put (stream M) returns (stream M); }\nservice Quota { rpc Left (M) returns (M); }\n",
    )

    assert re.findall(r"^class (\w+)Base\(", text, re.MULTILINE) == ["Folder", "Quota"]
    assert "def get(" in text
    assert "put" not in text
    told = capsys.readouterr().err.splitlines()
    assert [line.partition(" is left out")[0] for line in told] == [
        "cart.proto:7: Folder.Put",
        "cart.proto:10: Upload.Put",
    ]


@pytest.mark.parametrize(("encoding", "comment"), [("latin-1", "für alle"), ("gbk", "价格"), ("utf-8", "für 价格")])
def test_comments_may_use_any_encoding(tmp_path: Path, capsys: pytest.CaptureFixture[str], encoding: str, comment: str):
    service = f"// {comment}\nservice Cart {{ rpc Get (M) returns (M); }}\n".replace("\n", "\r\n")

    text = generated(tmp_path, service, encoding=encoding)

    compile(text, "cart_grain.py", "exec")
    assert (f'"""{comment}"""' in text) == (encoding == "utf-8")
    assert ("cart.proto: its comments are left out" in capsys.readouterr().err) == (encoding != "utf-8")


def test_newer_option_is_rejected(tmp_path: Path):
    newer = tmp_path / "dbgrains" / "grain_options.proto"
    newer.parent.mkdir()
    own = (options_directory() / "dbgrains" / "grain_options.proto").read_text(encoding="utf-8")
    newer.write_text(own.replace("bool oneway = 1;", "bool oneway = 1; bool idempotent = 77;"), encoding="utf-8")

    with pytest.raises(
        CommandError, match=r"cart.proto:6: S.Get: \(dbgrains.method\) says something that this generator"
    ):
        generated(tmp_path, "service S { rpc Get (M) returns (M) { option (dbgrains.method).idempotent = true; } }\n")


@pytest.mark.parametrize("level", ["IDEMPOTENT", "NO_SIDE_EFFECTS"])
def test_idempotency_level_is_supported(tmp_path: Path, level: str):
    said = generated(tmp_path, f"service S {{ rpc Get (M) returns (M) {{ option idempotency_level = {level}; }} }}\n")

    assert "    idempotent=True,\n" in said
    assert "idempotent" not in generated(tmp_path, "service S { rpc Get (M) returns (M); }\n")


def test_kind_defaults_to_package_and_service(tmp_path: Path):
    assert 'KIND = "shop.Cart"' in generated(tmp_path, "service Cart { rpc Get (M) returns (M); }\n")
    said = 'service Cart { option (dbgrains.grain).kind = "trolley"; rpc Get (M) returns (M); }\n'
    assert 'KIND = "trolley"' in generated(tmp_path, said)


def test_import_styles(tmp_path: Path):
    (tmp_path / "a-b").mkdir()
    service = "service Cart { rpc Get (M) returns (M); }\n"

    assert "\nimport cart_pb2 as cart__pb2\n" in generated(tmp_path, service)
    assert "\nfrom a_b import cart_pb2 as a__b_dot_cart__pb2\n" in generated(tmp_path, service, name="a-b/cart.proto")
    assert "\nfrom . import cart_pb2 as cart__pb2\n" in generated(tmp_path, service, parameter="imports=relative")
    assert "\nfrom my.protos import cart_pb2 as cart__pb2\n" in generated(
        tmp_path, service, parameter="package=my.protos"
    )
    with pytest.raises(CommandError, match="package= is for absolute imports"):
        generated(tmp_path, service, parameter="imports=relative,package=my")
    with pytest.raises(CommandError, match="not known; there are imports=absolute"):
        generated(tmp_path, service, parameter="imports=odd")


def test_any_comment_becomes_docstring(tmp_path: Path):
    comment = '// Says """no""" to \\ everything, and ends with "quotes"\n'
    text = generated(tmp_path, f"{comment}service Cart {{\n{comment}rpc Get (M) returns (M);\n}}\n")

    scope: dict[str, object] = {}
    source = text.split("class CartBase")[1].split("    @abstractmethod")[0]
    exec("class CartBase" + source.replace("(_grains.ServiceBase)", ""), scope)
    assert str(scope["CartBase"].__doc__).strip() == 'Says """no""" to \\ everything, and ends with "quotes"'


def test_output_compiles_for_any_name(tmp_path: Path):
    text = generated(
        tmp_path,
        "message Outer { message class { int32 x = 1; } }\n"
        "service lower { rpc Import (M) returns (Outer.class); rpc get (Outer.class) returns (stream M); }\n",
    )

    compile(text, "cart_grain.py", "exec")
    assert "async def import_(self, request: cart__pb2.M) -> Any:" in text
    assert 'getattr(cart__pb2.Outer, "class")' in text


@pytest.mark.slow
def test_output_is_importable(tmp_path: Path):
    rpcs = "".join(
        f"rpc {name} (M) returns (M); " for name in ("Abstractmethod", "Float", "Final", "Self", "OnStarted")
    )
    service = f'service Cart {{ option (dbgrains.grain).kind = "a \\"b\\""; {rpcs}}}\n'
    (tmp_path / "shop.v1.proto").write_text(HEAD + service, encoding="utf-8")

    assert main([str(tmp_path / "shop.v1.proto"), "--proto-path", str(tmp_path), "--out", str(tmp_path / "out")]) == 0

    program = (
        "from shop.v1_grain import CartActor, CartBase; print([CartActor.KIND, *sorted(CartBase.__abstractmethods__)])"
    )
    path = os.pathsep.join([str(tmp_path / "out"), str(Path(__file__).parents[3])])
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True, text=True, check=False, env={**os.environ, "PYTHONPATH": path},
    )  # fmt: skip
    assert done.stdout == "['a \"b\"', 'abstractmethod_', 'final', 'float_', 'on_started_', 'self']\n", done.stderr


@pytest.mark.parametrize("name", ["1cart.proto", "class/cart.proto", "my cart.proto"])
def test_unimportable_file_is_rejected(tmp_path: Path, name: str):
    (tmp_path / name).parent.mkdir(exist_ok=True)

    with pytest.raises(CommandError, match=f"{name}: Python cannot import .*; rename the file, or its folder"):
        generated(tmp_path, "service Cart { rpc Get (M) returns (M); }\n", name=name)


# --- names


def test_python_name_conversion():
    assert [method_name(name) for name in ("GetCurrentValue", "HTTPStatus", "import", "Class", "get2Things")] == [
        "get_current_value", "http_status", "import_", "class_", "get2_things",
    ]  # fmt: skip
    assert grain_file("shop/my-counter.proto") == "shop/my_counter_grain.py"
    assert grain_file("shop.v1.proto") == "shop/v1_grain.py"
    assert message_module("shop/my-counter.proto") == "shop.my_counter_pb2"
    assert message_module("shop.v1.proto") == "shop.v1_pb2"
    assert alias("shop.my_counter_pb2") == "shop_dot_my__counter__pb2"
    assert relative("a.b.x_pb2", "a.b.c_grain") == (".", "x_pb2")
    assert relative("a.x_pb2", "a.b.c_grain") == ("..", "x_pb2")
    assert relative("a.c.x_pb2", "a.b.c_grain") == ("..c", "x_pb2")
    assert relative("x_pb2", "c_grain") == (".", "x_pb2")
    assert absolute("x_pb2", "") == ("", "x_pb2")
    assert absolute("a.x_pb2", "my") == ("my.a", "x_pb2")


# --- the command


@pytest.fixture
def cart(tmp_path: Path) -> Path:
    path = tmp_path / "protos" / "cart.proto"
    path.parent.mkdir()
    path.write_text(HEAD + "service Cart { rpc Get (M) returns (M); }\n", encoding="utf-8")
    return path


@pytest.mark.slow
def test_command_writes_messages_and_grains(cart: Path, tmp_path: Path):
    out = tmp_path / "out"

    assert main([str(cart), "--proto-path", str(cart.parent), "--out", str(out)]) == 0
    assert sorted(path.name for path in out.iterdir()) == ["cart_grain.py", "cart_pb2.py", "cart_pb2.pyi"]


@pytest.mark.thorough
def test_directory_outside_import_path_is_reported(cart: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    for folder in ("redis", "calendar", "shop"):
        (cart.parent / folder).mkdir()
        shutil.copy(cart, cart.parent / folder)
    call = [str(cart.parent / "redis" / cart.name), "--proto-path", str(cart.parent), "--out", str(tmp_path / "out")]

    assert main(call) == 0
    assert "`import redis` finds " in capsys.readouterr().err
    assert main([*call, "--package", "protos"]) == 0
    assert main([*call, "--imports", "relative"]) == 0
    assert main([call[0].replace("redis", "shop"), *call[1:]]) == 0
    (tmp_path / "out" / "redis" / "__init__.py").touch()
    assert main(call) == 0
    assert capsys.readouterr().err == ""
    assert main([call[0].replace("redis", "calendar"), *call[1:]]) == 0
    assert "`import calendar` finds " in capsys.readouterr().err


@pytest.mark.slow
def test_check_finds_stale_files_without_writing(cart: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    out = tmp_path / "out"
    call = [str(cart), "--proto_path", str(cart.parent), "--out", str(out), "--imports", "relative"]

    assert main([*call, "--check"]) == 1
    assert not out.exists()
    assert main(call) == 0
    assert main([*call, "--check"]) == 0
    (out / "cart_grain.py").write_text("# edited\n", encoding="utf-8")
    capsys.readouterr()
    assert main([*call, "--check"]) == 1
    assert f"{out / 'cart_grain.py'}: it differs" in capsys.readouterr().err
    assert (out / "cart_grain.py").read_text(encoding="utf-8") == "# edited\n"


@pytest.mark.slow
def test_grains_of_deleted_service_are_removed(cart: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    order, out = cart.with_name("order.proto"), tmp_path / "out"
    order.write_text(HEAD.replace("M ", "Order "), encoding="utf-8")
    call = [str(cart), str(order), "--proto-path", str(cart.parent), "--out", str(out)]
    assert main(call) == 0
    own, gone = out / "own_grain.py", out / "order_grain.py"
    shutil.copy(out / "cart_grain.py", gone)
    own.touch()

    assert main([*call, "--check"]) == 1
    assert f"{gone}: its .proto has no services any more" in capsys.readouterr().err
    assert main(call) == 0
    assert (gone.exists(), own.exists()) == (False, True)


@pytest.mark.slow
def test_symlinked_proto_uses_link_name(cart: Path, tmp_path: Path):
    link = tmp_path / "shop" / "basket.proto"
    link.parent.mkdir()
    link.symlink_to(cart)

    assert main([str(link), "--proto-path", str(link.parent), "--out", str(tmp_path / "out")]) == 0
    assert (tmp_path / "out" / "basket_grain.py").exists()


@pytest.mark.gate
def test_check_accepts_other_protobuf_version(cart: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    call = [str(cart), "--proto-path", str(cart.parent), "--out", str(tmp_path)]
    module, stub = tmp_path / "cart_pb2.py", tmp_path / "cart_pb2.pyi"
    assert main(call) == 0
    here = module.read_text(encoding="utf-8")
    module.write_text(re.sub(r"(?m)(Version: |^    )\d+", r"\g<1>4", here), encoding="utf-8")
    assert module.read_text(encoding="utf-8") != here

    assert main([*call, "--check"]) == 0

    stub.write_text("# as that one writes it\n", encoding="utf-8")
    assert main([*call, "--check"]) == 1
    assert re.search(r"cart_pb2.pyi: protobuf 4\S* wrote it, and this is \d", capsys.readouterr().err)


@pytest.mark.gate
def test_command_errors_suggest_fix(cart: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    assert main([str(tmp_path / "none.proto"), "--proto-path", str(cart.parent)]) == 1
    assert "there is no such file" in capsys.readouterr().err
    other = tmp_path / "other"
    other.mkdir()
    assert main([str(cart), "--proto-path", str(other)]) == 1
    assert f"it is not below any --proto-path ({other}); add --proto-path {cart.parent}" in capsys.readouterr().err
    assert main([str(cart.parent), "--proto-path", str(cart.parent)]) == 1
    assert "this is a folder; name the files in it" in capsys.readouterr().err
    assert main([str(cart), "--proto-path", str(cart.parent), "--out", str(cart)]) == 1
    assert "it cannot be written" in capsys.readouterr().err
    odd = "service S { rpc Get (M) returns (M) { option (dbgrains.method).idempotent = true; } }"
    cart.write_text(HEAD + odd, encoding="utf-8")
    assert main([str(cart), "--proto-path", str(cart.parent), "--out", str(other)]) == 1
    assert re.search("cart.proto:6:.*idempotent", capsys.readouterr().err)
    cart.write_text(HEAD + 'import "price.proto";', encoding="utf-8")
    assert main([str(cart), "--proto-path", str(cart.parent), "--out", str(other)]) == 1
    assert "Name the folder in which each import is found: --proto-path DIR" in capsys.readouterr().err


def test_missing_protoc_names_extra(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    monkeypatch.setattr("shutil.which", lambda name: None)
    with pytest.raises(CommandError, match=r"pip install 'dbgrains\[codegen\]'"):
        find_protoc()

    monkeypatch.setattr("shutil.which", lambda name: "/usr/bin/protoc")
    assert find_protoc() == ["/usr/bin/protoc"]


@pytest.mark.slow
@pytest.mark.parametrize("syntax", ['syntax = "proto3";', 'edition = "2023";'])
def test_protoc_runs_plugin(syntax: str, cart: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    cart.write_text(cart.read_text(encoding="utf-8").replace('syntax = "proto3";', syntax), encoding="utf-8")
    assert main(["--include-dir"]) == 0
    include = capsys.readouterr().out.strip()
    plugin = tmp_path / "protoc-gen-dbgrains"
    plugin.write_text(
        f"#!{sys.executable}\nimport sys\nfrom dbgrains.codegen.plugin import main\nsys.exit(main())\n",
        encoding="utf-8",
    )
    plugin.chmod(plugin.stat().st_mode | stat.S_IXUSR)
    out = tmp_path / "out"
    out.mkdir()
    command = [
        *find_protoc(), f"-I{cart.parent}", f"-I{include}", f"--plugin=protoc-gen-dbgrains={plugin}",
        f"--dbgrains_out={out}", "--dbgrains_opt=imports=relative", "cart.proto",
    ]  # fmt: skip

    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=Path(__file__).parents[3])
    if "--experimental_editions" in done.stderr:
        pytest.skip("this protoc predates editions")
    assert done.returncode == 0, done.stderr
    assert "from . import cart_pb2" in (out / "cart_grain.py").read_text(encoding="utf-8")


# --- the build hook


@pytest.mark.gate
def test_build_generates_and_packages(cart: Path, tmp_path: Path):
    config = {"files": ["protos/*.proto"], "proto-path": ["protos"], "out": "src/shop", "imports": "relative"}
    hook = GrainBuildHook(str(tmp_path), config, None, None, str(tmp_path), "wheel")  # type: ignore[arg-type]
    data: dict[str, list[str]] = {"artifacts": []}

    hook.initialize("standard", data)

    assert (tmp_path / "src" / "shop" / "cart_grain.py").exists()
    assert sorted(data["artifacts"]) == ["/src/shop/cart_grain.py", "/src/shop/cart_pb2.py", "/src/shop/cart_pb2.pyi"]


@pytest.mark.parametrize(
    ("config", "error"),
    [
        ({}, "files must be a list"),
        ({"files": ["none/*.proto"]}, "matches nothing"),
        ({"files": "protos/*.proto"}, "files must be a list"),
        ({"files": ["protos/*.proto"], "proto-path": "protos"}, "proto-path = 'protos'; expected a list of folders"),
        ({"files": ["protos/*.proto"], "imports": "odd"}, "imports = 'odd'; expected 'absolute' or 'relative'"),
        ({"files": ["protos/*.proto"], "proto_path": []}, "'proto_path' is not known"),
    ],
)
def test_invalid_pyproject_table_is_named(cart: Path, tmp_path: Path, config: dict[str, object], error: str):
    with pytest.raises(CommandError, match=error):
        job_of(config, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1], ids=["generated first", "installed first"])
def test_copy_of_a_google_file_shares_a_process_with_the_installed_one(tmp_path, order):
    protos = tmp_path / "protos"
    (protos / "google/type").mkdir(parents=True)
    for name, fields in {"money": "string currency_code = 1;", "unreleased": ""}.items():
        text = f'syntax = "proto3"; package google.type; message {name.title()} {{ {fields} }}'
        (protos / f"google/type/{name}.proto").write_text(text)
    (protos / "till.proto").write_text(
        'syntax = "proto3"; import "google/type/money.proto"; import "google/type/unreleased.proto";'
        "service Till { rpc Total (google.type.Unreleased) returns (google.type.Money); }"
    )
    assert main([f"{protos}/till.proto", "-I", str(protos), "--out", f"{tmp_path}/shop", "--imports", "relative"]) == 0
    imports = ["from shop.google.type import money_pb2 as copy", "from google.type import money_pb2 as installed"]
    program = "; ".join([*imports[::order], "import shop.till_grain", "print(copy.Money is installed.Money)"])

    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.stdout == "True\n", done.stderr
