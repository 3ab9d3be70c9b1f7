"""The code of the guide "Commands to a connection", with member processes, uvicorn and real WebSocket clients."""

import asyncio
import json
import signal
import sys
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from itertools import count

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import WebSocketException

from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.architecture.pages import empty_module, examples
from tests.architecture.source import ROOT
from tests.multiprocess.cli.run_process import running
from tests.multiprocess.support.web_server import WebServer
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(400)]

MEMBERS = 3
STEADY_DEVICES = 30
"""Enough for the killed member to host some of their grains."""
ROAMING_DEVICES = 6
RECOVERY_S = 60
INTERVAL_S = 0.05


class Device:
    """A device that keeps reading its replaced sockets, so that it notices a command that is sent to one."""

    def __init__(self, name, urls, tasks):
        self.name, self.urls, self._tasks = name, urls, tasks
        self.sockets = []
        self.ready = []
        """The sockets that the server has reported as ready, oldest first."""
        self.received = []
        """Each command, with the socket on which it arrived."""
        self.on_replaced_socket = []
        self.may_reply = asyncio.Event()
        self.may_reply.set()
        self._replaced = set()
        self._readers = {}

    async def open(self, url):
        socket = await connect(f"{url}/devices/{self.name}", proxy=None, open_timeout=RECOVERY_S)
        self.sockets.append(socket)
        self._readers[socket] = self._tasks.create_task(self._read(socket))
        return socket

    async def greet(self, socket):
        """Send the hello. Returns True if the server attaches the socket, and False if it closes it."""
        await socket.send("hello")
        await until(lambda: socket in self.ready or not self.is_open(socket), RECOVERY_S)
        if socket not in self.ready:
            return False
        for older in set(self.sockets[: self.sockets.index(socket)]) - self._replaced:
            with suppress(WebSocketException):
                await (await older.ping())  # the pong follows all that the server wrote before its "ready"
            self._replaced.add(older)
        return True

    async def reconnect(self):
        """Open a socket to the next web process that responds, without closing the previous socket."""
        for attempt in count(len(self.sockets)):
            with suppress(OSError, WebSocketException):
                if await self.greet(await self.open(self.urls[attempt % len(self.urls)])):
                    return
            await asyncio.sleep(INTERVAL_S)

    def is_open(self, socket):
        return not self._readers[socket].done()

    def has_received(self, text):
        return any(text == command for command, _ in self.received)

    async def _read(self, socket):
        with suppress(WebSocketException):
            async for text in socket:
                message = json.loads(text)
                if "ready" in message:
                    self.ready.append(socket)
                    continue
                self.received.append((message["command"], socket))
                if socket in self._replaced:
                    self.on_replaced_socket.append(message["command"])
                self._tasks.create_task(self._reply(socket, message))

    async def _reply(self, socket, message):
        await self.may_reply.wait()
        with suppress(WebSocketException):
            await socket.send(json.dumps({"id": message["id"], "reply": f"did {message['command']}"}))


class Deployment:
    """The guide's processes, and a caller that records the result of each command."""

    def __init__(self, guide, stack, directory, environment):
        self._guide, self._stack, self._directory, self._environment = guide, stack, directory, environment
        self.members, self.servers, self.urls, self.devices = [], [], [], []
        self.results = {}
        self._numbers = count()

    async def start(self, members):
        for number in range(members):
            home = self._directory / f"member-{number}"
            home.mkdir()
            (home / "devices.py").write_text((self._directory / "devices.py").read_text())
            self.members.append(self._stack.enter_context(running(home, "devices:new_cluster", **self._environment)))
        self.cluster = await self._stack.enter_async_context(self._guide.new_cluster(client=True))
        await until(lambda: len(self.cluster.member_list.members) == members, RECOVERY_S)
        self.servers += await asyncio.gather(self.start_server(), self.start_server())
        self.urls += [server.url.replace("http", "ws") for server in self.servers]
        self.tasks = await self._stack.enter_async_context(asyncio.TaskGroup())
        self._stack.push_async_callback(self._close_devices)

    async def start_server(self, port=0):
        server = WebServer(self._directory, "devices:app", port, **self._environment)
        self._stack.callback(server.end)
        self._stack.callback(lambda: sys.stderr.write(server.output))  # shown after a failure
        await server.listens()
        return server

    def device(self, urls=None):
        self.devices.append(Device(f"device-{len(self.devices)}", urls or self.urls, self.tasks))
        return self.devices[-1]

    def send(self, device):
        """Start a command. Returns its text, and a task for its status."""
        text = f"{device.name} {next(self._numbers)}"
        return text, self.tasks.create_task(self._send(device, text))

    async def status(self, device):
        return await self.send(device)[1]

    async def _send(self, device, text):
        replaced = device.ready[:-1]
        result = self.results[text] = await self._guide.send_command(self.cluster, device.name, text)
        device.on_replaced_socket += [text for socket in replaced if (text, socket) in device.received]
        return result.status

    async def _close_devices(self):
        for device in self.devices:
            device.may_reply.set()
        await asyncio.gather(*(socket.close() for device in self.devices for socket in device.sockets))

    def check_deliveries(self):
        deliveries = Counter(text for device in self.devices for text, _ in device.received)
        assert not [text for text, times in deliveries.items() if times > 1], "delivered twice"
        for device in self.devices:
            assert not device.on_replaced_socket, "delivered to a replaced socket"
            assert {text.split()[0] for text, _ in device.received} <= {device.name}, "delivered to another device"
        for text, result in self.results.items():
            assert result.status != "not sent" or text not in deliveries
            assert result.status != "replied" or result.reply == f"did {text}"


@contextmanager
def database(store):
    """Yields the environment that names the database."""
    if store == "redis":
        with EmbeddedRedis(skip_quarantine=True) as redis:
            yield {"DBGRAINS_REDIS": redis.url}
    else:
        with PostgresServer() as postgres:
            yield {"DBGRAINS_POSTGRES": postgres.dsn}


def application(store):
    """The guide's `devices.py`."""
    source = "\n".join(block.text for block in examples(ROOT / "docs/guides/connections.md") if block.prints is None)
    return source.replace('redis=os.environ["DBGRAINS_REDIS"]', f'{store}=os.environ["DBGRAINS_{store.upper()}"]')


@asynccontextmanager
async def deployed(store, directory, monkeypatch, members):
    (directory / "devices.py").write_text(application(store))
    guide = empty_module("devices")
    monkeypatch.setitem(sys.modules, "devices", guide)
    exec(compile(application(store), "connections.md", "exec", dont_inherit=True), vars(guide))
    async with AsyncExitStack() as stack:
        environment = stack.enter_context(database(store))
        for variable in ("DBGRAINS_REDIS", "DBGRAINS_POSTGRES"):
            monkeypatch.delenv(variable, raising=False)
        for variable, url in environment.items():
            monkeypatch.setenv(variable, url)
        deployment = Deployment(guide, stack, directory, environment)
        await deployment.start(members)
        yield deployment
        deployment.check_deliveries()
        assert not any("Exception in ASGI application" in server.output for server in deployment.servers)


@asynccontextmanager
async def roaming(deployment, devices):
    """Keep sending commands to the devices, while they keep moving between the web processes."""
    is_running = True

    async def repeat(action, interval_s):
        while is_running:
            await action()
            await asyncio.sleep(interval_s)

    async with asyncio.TaskGroup() as tasks:
        for device in devices:
            tasks.create_task(repeat(device.reconnect, 4 * INTERVAL_S))
            tasks.create_task(repeat(lambda device=device: deployment.status(device), INTERVAL_S / 5))
        await until(lambda: all(len(device.ready) > 2 and device.received for device in devices), RECOVERY_S)
        yield
        is_running = False


async def statuses(deployment, devices):
    return set(await asyncio.gather(*map(deployment.status, devices)))


async def kill_during_commands(deployment, devices, process):
    """Kill the process while each device holds a command that it has not replied to. Returns the statuses."""
    for device in devices:
        device.may_reply.clear()
    commands = {device: deployment.send(device) for device in devices}
    await until(lambda: all(device.has_received(text) for device, (text, _) in commands.items()), RECOVERY_S)
    process.kill()
    process.wait()
    for device in devices:
        device.may_reply.set()
    return [await status for _, status in commands.values()]


async def test_no_command_is_duplicated_or_misdirected_through_crashes(store, tmp_path, monkeypatch):
    async with deployed(store, tmp_path, monkeypatch, MEMBERS) as deployment:
        first, second = deployment.urls
        steady = [deployment.device([first, second] if n % 2 else [second, first]) for n in range(STEADY_DEVICES)]
        survivors, orphans = steady[::2], steady[1::2]
        roamers = [deployment.device() for _ in range(ROAMING_DEVICES)]
        await asyncio.gather(*(device.reconnect() for device in steady))

        async with roaming(deployment, roamers):
            in_flight = await kill_during_commands(deployment, steady, deployment.members[0].process)
            deployment.check_deliveries()
            assert set(in_flight) == {"replied", "unknown"}
            assert await statuses(deployment, steady) == {"replied"}  # on the sockets that they had before

            in_flight = await kill_during_commands(deployment, steady, deployment.servers[0].process)
            assert (set(in_flight[::2]), set(in_flight[1::2])) == ({"replied"}, {"unknown"})

            # The orphans' stored PIDs are stale, and a new process on the same port spawns actors for other devices.
            deployment.servers.append(await deployment.start_server(int(first.rpartition(":")[2])))
            newcomers = [deployment.device([first]) for _ in orphans]
            await asyncio.gather(*(device.reconnect() for device in newcomers))
            assert await statuses(deployment, orphans) == {"not sent"}
            await asyncio.gather(*(device.reconnect() for device in orphans))

        assert await statuses(deployment, deployment.devices) == {"replied"}
        assert all(len(device.sockets) == 1 for device in survivors)
        await until(lambda: not any(any(map(one.is_open, one.sockets[:-1])) for one in roamers), RECOVERY_S)


async def test_newest_socket_gets_the_commands(tmp_path, monkeypatch):
    async with deployed("redis", tmp_path, monkeypatch, members=1) as deployment:
        device, (first, second) = deployment.device(), deployment.urls
        oldest, delayed, newest = [await device.open(url) for url in (first, first, second)]
        assert await device.greet(oldest)
        device.may_reply.clear()
        text, interrupted = deployment.send(device)
        await until(lambda: device.has_received(text), RECOVERY_S)

        assert await device.greet(newest)
        assert await interrupted == "unknown"
        device.may_reply.set()
        assert not await device.greet(delayed)
        await until(lambda: not device.is_open(oldest), RECOVERY_S)
        await (await device.open(first)).close()  # abandoned before its hello

        assert await deployment.status(device) == "replied"
        assert device.received[-1][1] is newest

        newest = await device.open(first)  # in this direction too, so that neither process has precedence
        assert await device.greet(newest)
        assert await deployment.status(device) == "replied"
        assert device.received[-1][1] is newest

        await newest.send("not JSON")
        await until(lambda: not device.is_open(newest), RECOVERY_S)
        assert await deployment.status(device) == "not sent"


async def test_paused_web_process_keeps_its_pids(tmp_path, monkeypatch):
    async with deployed("redis", tmp_path, monkeypatch, members=1) as deployment:
        device, process = deployment.device(), deployment.servers[0].process
        await device.reconnect()

        process.send_signal(signal.SIGSTOP)
        try:
            assert await deployment.status(device) == "unknown"
        finally:
            process.send_signal(signal.SIGCONT)

        async with asyncio.timeout(RECOVERY_S):
            while await deployment.status(device) != "replied":
                await asyncio.sleep(INTERVAL_S)
        assert len(device.sockets) == 1
