"""Successive releases of one application on one database."""

import io
import json
import re
import types
from contextlib import asynccontextmanager
from uuid import uuid4

import msgspec
from structlog.testing import capture_logs

from dbgrains import Cluster, ConfigError, Grain, RemoteConfig
from dbgrains.backup.databases import reading, schemas_in
from dbgrains.cli.commands.export_commands import backend_for
from dbgrains.cli.migrate.migration import Accepted, check_data, migrate_data
from dbgrains.cli.observer import Address
from dbgrains.cli.state.get import Selection, get_states
from dbgrains.cli.state.put import Options, put_states
from dbgrains.migration.checks.state_check import MigrationFlags
from dbgrains.migration.schemas.program import describe
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.record import Record

ACTIONS, RESULTS = {}, {}


def grain_with(kind="account", options=None, **attributes):
    """A grain class with these states and methods, whose turns `inside` can fill."""

    async def act(self, action: str) -> None:
        RESULTS[action] = await ACTIONS[action](self)

    options = {"kind": kind, "transactional": True, **(options or {})}
    body = {"__module__": __name__, "act": act, **attributes}
    return types.new_class(kind.title(), (Grain,), options, lambda names: names.update(body))


async def inside(cluster, cls, identity, action):
    """Return `action(grain)`, which runs in a turn and may return an awaitable."""

    async def run(grain):
        result = action(grain)
        return await result if hasattr(result, "__await__") else result

    ACTIONS[key := uuid4().hex] = run
    await cluster.grain(cls, identity, timeout=30).act(key)
    del ACTIONS[key]
    return RESULTS.pop(key)


class Site:
    def __init__(self, **database):
        self.name, self.database = f"site-{uuid4().hex[:8]}", database
        self.options = dict
        self.warnings = []
        """The fields of the schema warnings at the last start."""
        self.advice = []
        self.questions = []
        """The prompts of migrations."""

    def program(self, *kinds):
        remote = RemoteConfig.bind_to_localhost()
        return Cluster(self.name, kinds=kinds, remote=remote, **self.database, **self.options())

    def address(self, *kinds):
        return Address(cluster=self.name, timeout_s=30).of_program(self.program(*kinds))

    @asynccontextmanager
    async def running(self, *kinds):
        cluster = self.program(*kinds)
        with capture_logs() as logs:
            await cluster.start_member()
        try:
            assert not [line for line in logs if line["event"] == "schemas were not recorded"], logs
            self.warnings = sorted(line["field"] for line in logs if "misread" in line["event"])
            self.advice = [line["help"] for line in logs if "misread" in line["event"]]
            yield cluster
        finally:
            await cluster.shutdown()

    async def warnings_of(self, *kinds):
        async with self.running(*kinds):
            return self.warnings

    async def refusals_of(self, *kinds):
        """The paths for which a member with these kinds does not start. If there are none, it starts and stops."""
        try:
            await self.warnings_of(*kinds)
        except ConfigError as error:
            self.refusal = str(error)
            return sorted(re.findall(r"^(\S+): .*\n  To fix: ", self.refusal, re.MULTILINE))
        return []

    async def forget_schemas(self):
        """Leave the data without a record, as releases before 0.8.0 have stored it."""
        async with reading(backend_for(self.address(), "")) as backend:
            await schemas_in(backend).write(dict.fromkeys(await schemas_in(backend).read()))

    async def record(self):
        async with reading(backend_for(self.address(), "")) as backend:
            return await schemas_in(backend).read()

    async def deploy_unchecked(self, *kinds):
        """Record these kinds as deployed, whatever they lose, as a member of 0.10.0 does."""
        address = self.address(*kinds)
        async with reading(backend_for(address, "")) as backend:
            record = await Record.read(schemas_in(backend))
            for history in record.histories.values():
                history.running = None
            await ProgramReview(describe(address.program), record).record.save(schemas_in(backend))

    async def check(self, *kinds, accept=()):
        address = self.address(*kinds)
        async with reading(backend_for(address, "")) as backend:
            return await check_data(backend, address.program, Accepted(accept))

    async def migrate(self, *kinds, accept=(), settings=(), **flags):
        address, accepted = self.address(*kinds), Accepted(accept, settings)
        async with reading(backend_for(address, "")) as backend:
            return await migrate_data(backend, address, accepted, MigrationFlags(**flags), self.questions.append)

    async def get(self, cls, identity="", *, prefix="", masks=True):
        """The lines of `dbgrains state get`, sorted by grain."""
        address, lines = self.address(cls), []
        async with reading(backend_for(address, "")) as backend:
            selection = Selection(cls.contract().kind, identity, prefix)
            await get_states(backend, address.program, selection, lines.append, masks=masks)
        return sorted(json.loads(msgspec.json.encode(lines)), key=lambda line: line["grain"])

    async def put(self, cls, *lines, **options):
        """The numbers of changed and unchanged grains, and the reasons for the skipped ones."""
        texts = (line if isinstance(line, str) else json.dumps(line) for line in lines)
        address, file = self.address(cls), io.BytesIO("\n".join(texts).encode())
        self.differences = {}
        async with reading(backend_for(address, "")) as backend:
            self.result = await put_states(backend, address, file, Options(**options), self.differences.__setitem__)
        return self.result.changed, self.result.unchanged, self.result.reasons


def found(result):
    return [(one.name, one.cause, one.count) for one in result.findings]
