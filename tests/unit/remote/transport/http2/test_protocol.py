"""An HTTP/2 connection on a socket of the event loop."""

import asyncio
import socket
import struct

from dbgrains.config import RemoteConfig
from dbgrains.remote.transport.http2.protocol import Http2Protocol


def test_writes_after_disconnect_do_not_flood_log(caplog):
    async def write_to_a_peer_that_is_gone() -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            _, protocol = await asyncio.get_running_loop().create_connection(
                lambda: Http2Protocol(RemoteConfig(), lambda *_: None, is_client=True), *server.getsockname()
            )
            peer, _ = server.accept()
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # so that closing resets it
            peer.close()

            for _ in range(20):
                protocol.connection.output(b"x" * 1000)

            async with asyncio.timeout(10):
                await protocol.closed

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(write_to_a_peer_that_is_gone())

    assert "socket.send() raised exception" not in caplog.text
