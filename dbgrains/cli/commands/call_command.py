"""`dbgrains call`: call a grain method with JSON arguments."""

import json
import sys
from typing import Annotated

import typer

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, GrainName, grain_named, inspects_cluster, typed_name
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, say, show_json
from dbgrains.errors import GrainError, Outcome, RequestTimeoutError
from dbgrains.json_api.calls import ITEMS_MAX, CallWithJson, JsonAnswer, call_with_json


@inspects_cluster()
def call(
    grain: GrainName,
    method: Annotated[str, typer.Argument(metavar="METHOD", help="The name of the method.")],
    address: Address,
    arguments: Annotated[
        str, typer.Argument(metavar="[ARGS]", help="""A JSON object, such as '{"sku": "tea"}', or - for stdin.""")
    ] = "{}",
    as_json: AsJson = False,
) -> None:
    """Call a grain method and print its result as JSON. Activates the grain if needed.

    `@internal` methods can be called too. A stream is printed as a list of its first 1,000 items. --timeout applies to
    the whole call. For a workflow, starts a run and prints its id.

    Exits with 1 if the method raised an error, and with 2 if the call was rejected or timed out.
    """
    kind, identity = grain_named(grain)
    given = _as_utf8(sys.stdin.buffer.read()) if arguments == "-" else arguments.encode(errors="surrogateescape")
    asked = CallWithJson(kind, identity, method, given, address.timeout_s)
    response = carry_out(lambda: _call(address, asked), as_json=as_json)
    if isinstance(response, GrainError):
        if as_json:
            error = {
                "type": response.type_name,
                "text": str(response),
                "code": response.code,
                "details": response.details,
            }
            show_json({"error": error})
        else:
            details = f" {json.dumps(response.details, ensure_ascii=False, default=str)}" if response.details else ""
            # The message of any other exception already includes the method and the type.
            kind_of_error = f"{response.type_name}: " if response.code != GrainError.code else ""
            say(f"{kind_of_error}{response}{details}", stderr=True)
        sys.exit(EXIT_PROBLEM_FOUND)
    show_json(json.loads(response.result))
    if response.is_cut:
        say(f"These are the first {ITEMS_MAX:,} items of the stream.", stderr=True)
    sys.exit(EXIT_GOOD)


def _as_utf8(data: bytes) -> bytes:
    """Accept JSON as Windows tools write it: with a byte order mark, in UTF-8 or UTF-16."""
    try:
        return data.decode(json.detect_encoding(data)).encode()
    except UnicodeDecodeError as error:
        text = f"stdin is not valid {error.encoding.upper()} ({error.reason}); save the JSON as UTF-8"
        raise typer.BadParameter(text) from None


async def _call(address: Address, asked: CallWithJson) -> JsonAnswer | GrainError:
    async with observing(address) as observer:
        try:
            return await call_with_json(observer.cluster, asked)
        except GrainError as error:
            return error
        except RequestTimeoutError as error:
            name = typed_name(asked.kind, asked.identity)
            state = "it may still run" if error.outcome is Outcome.MAY_HAVE_RUN else "it did not start"
            raise RequestTimeoutError(
                f"{asked.kind}/{asked.identity}.{asked.method}: no response within {asked.timeout_s:g} s; {state}. "
                f"Run `dbgrains why {name}` to see what is blocking it",
                outcome=error.outcome,
            ) from error
