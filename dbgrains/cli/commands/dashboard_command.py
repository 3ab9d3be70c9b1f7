"""`dbgrains dashboard`: serve a cluster's dashboard on localhost."""

import socket
from typing import Annotated, Final

import typer
lazy import uvicorn

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import inspects_cluster
from dbgrains.cli.output import carry_out, say
from dbgrains.config.checks import check_installed
from dbgrains.errors import ConfigError

LOOPBACK: Final = "127.0.0.1"

DEFAULT_PORT: Final = 8642


@inspects_cluster()
def dashboard(
    address: Address,
    port: Annotated[int, typer.Option(min=0, max=65535, help="Local port; 0 picks a free port.")] = DEFAULT_PORT,
    actions: Annotated[
        bool, typer.Option("--actions", help="Add buttons that act on grains, members, reminders and runs.")
    ] = False,
    states: Annotated[
        bool, typer.Option("--states", help="Show grain state and the values of runs. Needs operator permission.")
    ] = False,
) -> None:
    """Serve the web dashboard on localhost until Ctrl-C.

    Open the printed URL, which contains an access token. For a browser on another machine, forward the port:
    ssh -L 8642:127.0.0.1:8642 HOST
    """
    carry_out(lambda: _serve(address, port, actions=actions, states=states), as_json=False)


async def _serve(address: Address, port: int, *, actions: bool, states: bool) -> None:
    check_installed("dbgrains dashboard", "uvicorn", extra="cli")
    from dbgrains.asgi.dashboard_app import dashboard

    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((LOOPBACK, port))
            listener.listen()  # before the URL is printed, so that it works at once
        except OSError as error:
            raise ConfigError(
                f"port {port} of {LOOPBACK} cannot be used: {error.strerror}; choose another: --port 0"
            ) from error
        async with observing(address) as observer:
            app = dashboard(observer.cluster, actions=actions, states=states, timeout_s=address.timeout_s)
            say(f"http://{LOOPBACK}:{listener.getsockname()[1]}/{app.first_fragment}")
            server = uvicorn.Server(uvicorn.Config(app, log_level="warning", access_log=False, lifespan="off"))
            await server.serve(sockets=[listener])
