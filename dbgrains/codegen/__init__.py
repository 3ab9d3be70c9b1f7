"""Generate grains from .proto files.

Start with `plugin`, which protoc runs as `protoc-gen-dbgrains`. `model` parses the services of a file, `render` writes
their Python module, and `names` maps .proto names to Python names.

Most users run `python -m dbgrains.codegen` (`command`) instead of protoc. It runs protoc and the plugin, then patches
protoc's message modules (`messages`). `build_hook` runs that step in a Hatch build.

This package does not import the runtime. Generated modules use it through `dbgrains.api.generated`.

Running protoc yourself: pass `--dbgrains_out=DIR`, and `-I$(python -m dbgrains.codegen --include-dir)` for the options
file. If your file imports the options, generate Go code for that file too, and assign it a package with
`--go_opt=Mdbgrains/grain_options.proto=example.com/shop/dbgrainspb` and the matching `--go-grpc_opt`.

For a service `Shelf` with a method `Take`:

- Calls are dispatched by method name, so methods can be added and reordered. A reserved name gets an underscore:
  `Import` becomes `import_`.
- `transactional=True` exempts streams, and methods that the .proto declares read-only or reentrant.
- To construct the grain yourself, register `ShelfActor.kind(lambda context, identity: Shelf(context))`.
- To respond after the turn has ended, override `take_reenter(request, respond, on_error)` instead of `take`, and call
  one of the two callbacks later. The grain is not idle until then. `transactional=True` exempts this form, so call
  `save()`. Do not add `@transaction`: the response would precede the commit, and jobs would not be deduplicated.
"""
