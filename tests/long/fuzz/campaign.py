"""Fuzzes one target with atheris: `python -m tests.long.fuzz.campaign TARGET DIRECTORY [libFuzzer options]`.

It needs a process of its own, because atheris instruments modules on import, and libFuzzer never returns.
An exception does not end the campaign. For each line that raises, the first input is saved, and the traceback logged.
"""

import sys
import traceback
from pathlib import Path

import atheris

PARSERS = (
    "dbgrains.backends.postgres.tls", "dbgrains.backends.postgres.url",
    "dbgrains.backends.redis.client.url", "dbgrains.backup.file_format",
    "dbgrains.json_api.method", "dbgrains.model.identity", "dbgrains.jobs.queue.rules",
    "dbgrains.jobs.reminders.schedule",
    "dbgrains.jobs.queue.store", "dbgrains.remote.frame", "dbgrains.remote.transport.http2.connection",
    "dbgrains.serialization", "dbgrains.state.encoding",
)  # fmt: skip
"""Prefixes of the modules whose coverage guides the fuzzer. Instrumenting all modules would slow every start."""


def main(name, directory, options):
    modules = (".".join(path.with_suffix("").parts) for path in Path("dbgrains").rglob("*.py"))
    others = [module for module in modules if not module.startswith(PARSERS)]
    with atheris.instrument_imports(include=["dbgrains", "hpack"], exclude=others, enable_loader_override=False):
        from tests.long.fuzz.targets import TARGETS, TOKENS

    target, corpus, dictionary = TARGETS[name], directory / "corpus", directory / "dictionary"
    corpus.mkdir(exist_ok=True)
    for number, sample in enumerate(target.samples):
        (corpus / f"sample-{number}").write_bytes(sample)
    dictionary.write_text("".join('"' + "".join(f"\\x{byte:02x}" for byte in token) + '"\n' for token in TOKENS))

    def run(data):
        try:
            target.accepts(data)
        except Exception as error:  # noqa: BLE001  every undocumented error is a finding
            origin = traceback.extract_tb(error.__traceback__)[-1]
            finding = directory / f"finding-{type(error).__name__}-{Path(origin.filename).stem}-{origin.lineno}"
            if not finding.exists():
                finding.write_bytes(data)
                traceback.print_exc(limit=-10)

    paths = [f"-dict={dictionary}", f"-artifact_prefix={directory}/finding-", str(corpus)]
    atheris.Setup([sys.argv[0], *options, *paths], run)
    atheris.Fuzz()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:])
