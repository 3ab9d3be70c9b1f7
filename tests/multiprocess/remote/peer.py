"""A process that answers, with nothing but a remote: python -m tests.multiprocess.remote.peer [CERTIFICATE KEY CA]."""

import asyncio
import logging
import signal
import sys

import structlog
import uvloop

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from dbgrains.config import RemoteConfig, TlsConfig
from dbgrains.remote.remote import Remote
from dbgrains.testing.member_process import announce, parent_gone


async def main(*files: str) -> None:
    """Until SIGTERM, or until the parent is gone: `echo` answers everything, `keep` keeps its callers waiting."""
    async with ActorSystem("peer") as system:
        tls = TlsConfig(certificate_path=files[0], key_path=files[1], ca_path=files[2]) if files else None
        address = await Remote(system, RemoteConfig(tls=tls)).start()
        kept: list[object] = []

        def echo(context: ActorCell) -> None:
            if isinstance(context.message, str | bytes | int):
                context.respond(context.message)

        def keep(context: ActorCell) -> None:
            kept.append(context.sender)

        system.root.spawn_named(Props.from_function(echo), "echo")
        system.root.spawn_named(Props.from_function(keep), "keep")
        leave = asyncio.create_task(parent_gone())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, leave.cancel)
        announce(address=address, member_id=system.id)
        await asyncio.wait({leave})


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    uvloop.run(main(*sys.argv[1:]))
