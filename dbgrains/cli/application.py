"""The Typer application. It imports `options` and `output` on demand, because `--help` needs neither."""

import inspect
import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, cast, get_args

import typer
from typer.core import TyperCommand, TyperGroup

from dbgrains.cli.catalog import COMMANDS, GROUPS, import_command, is_overview
from dbgrains.cli.streams import escape_unencodable_output
from dbgrains.version import __version__
lazy from dbgrains.cli.options import address_options, with_address_options

_USAGE_ERROR: Final[Any] = typer.BadParameter.__base__
"""Base class of usage errors, which Typer does not export."""


OTHER_NAMES: Final = {"retry": "reminders --retry-failed"}
"""Suggestions for command names that users commonly guess."""


class _Command(TyperCommand):
    """A command that shows flags without a metavar, and redacts credentials in usage errors."""

    def get_params(self, ctx: Any) -> list[Any]:
        return [_as_flag(param) for param in super().get_params(ctx)]

    def make_context(self, info_name: str | None, args: list[str], *rest: Any, **options: Any) -> Any:
        given = list(args)  # parsing consumes the list
        try:
            return super().make_context(info_name, args, *rest, **options)
        except _USAGE_ERROR as error:
            name = getattr(error, "option_name", None)
            if name and "requires an argument" in error.message:
                option: Any = next(param for param in self.params if name in param.opts)
                error.message = f"{error.message} {option.help}"
            error.message = _without_credentials(error.message, given)
            raise


def _without_credentials(message: str, arguments: Sequence[str]) -> str:
    """Redact misplaced arguments that may contain a password, such as a database URL without its option."""
    for argument in arguments:
        if ("://" in argument and "@" in argument) or "password=" in argument:
            value = re.sub(r"^--[\w-]+=(?=.)", "", argument)
            message = message.replace(repr(value)[1:-1], "<hidden>").replace(value, "<hidden>")
    return message


def _as_flag(option: Any) -> Any:
    if getattr(option, "is_flag", False) and option.metavar is None:
        option.metavar = ""
    return option


class _Commands(TyperGroup):
    """A command group that prints usage errors as JSON under `--json`, like all other errors."""

    def get_params(self, ctx: Any) -> list[Any]:
        return [_as_flag(param) for param in super().get_params(ctx)]

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        try:
            return super().resolve_command(ctx, args)
        except _USAGE_ERROR as error:
            if args[0] in OTHER_NAMES:
                error.message = f"No such command {args[0]!r}. Use: dbgrains {OTHER_NAMES[args[0]]}"
            raise

    def main(self, args: Sequence[str] | None = None, *rest: Any, **options: Any) -> Any:
        escape_unencodable_output()
        arguments = sys.argv[1:] if args is None else args
        if "--json" not in arguments:
            return super().main(args, *rest, **options)
        try:
            sys.exit(super().main(args, *rest, **{**options, "standalone_mode": False}))
        except _USAGE_ERROR as error:
            from dbgrains.cli.output import could_not_run

            could_not_run(error.format_message(), type(error).__name__, as_json=True)


def show_version(is_asked: bool) -> None:
    if is_asked:
        print(f"dbgrains {__version__}")
        raise typer.Exit


_Version = Annotated[
    bool, typer.Option("--version", callback=show_version, is_eager=True, help="Print the version and exit.")
]


def _without_command(version: _Version = False) -> None:
    """Stands in for every function under `--help` and `--version`, which run none of them."""


def before_each_command(context: typer.Context, version: _Version = False, **given: Any) -> None:
    """Run, inspect and operate clusters of dbgrains, virtual actors for Python.

    Run `dbgrains COMMAND --help` for a command's options. Connection options, such as --cluster and --redis, can come
    before or after the command.
    """
    if context.invoked_subcommand is not None:
        pass_on(context, context.invoked_subcommand, given)


def pass_on(context: typer.Context, name: str, given: Mapping[str, Any]) -> None:
    """Forward the options given before a command to that command, as its defaults."""
    command = cast(Any, context.command).commands[name]
    known = {param.name for param in command.params}
    defaults = {}
    for option in address_options():
        source = context.get_parameter_source(option.name)
        if source is None or source.name != "COMMANDLINE":
            continue
        declared: Any = get_args(option.annotation)[1]
        if option.name not in known:
            raise typer.BadParameter(f"--{option.name.replace('_', '-')}: `dbgrains {name}` has no such option")
        defaults[option.name] = given[option.name]
        if declared.envvar:  # the variable would take precedence over a default
            os.environ.pop(declared.envvar, None)
    context.default_map = {name: defaults}


def _help_of(command: object) -> str:
    """Unwrap a docstring's paragraphs. Typer would keep their line breaks, whatever the terminal's width."""
    return re.sub(r"(?<!\n)\n(?!\n)", " ", inspect.getdoc(command) or "")


def application_for(arguments: Sequence[str]) -> typer.Typer:
    """Build the CLI. If the arguments start with a command, import only that command, for a faster start."""
    application = typer.Typer(cls=_Commands, no_args_is_help=True, pretty_exceptions_enable=False)
    only_lists = is_overview(arguments)
    if not only_lists:
        with_address_options(before_each_command, hidden=True)
    application.callback(help=_help_of(before_each_command))(_without_command if only_lists else before_each_command)
    for name in [arguments[0]] if arguments and arguments[0] in COMMANDS else COMMANDS:
        group = COMMANDS[name]
        command = _without_command if only_lists else import_command(name)
        text = GROUPS[group][name].summary if only_lists else _help_of(command)
        application.command(name, cls=_Command, help=text, rich_help_panel=group)(command)
    return application
