"""Generates the reference page of the flags from the argument parsers of the commands."""

from __future__ import annotations

import argparse
import importlib
import re
from collections.abc import Callable, Iterator, Sequence
from unittest import mock

from sparkdl.cli.commands import COMMANDS
from sparkdl.compiled.__main__ import main as compile_kernels

INTRODUCTION = """\
# Command-line flags

Every `sparkdl` command also accepts `--help`, and `--verbose` for detailed logs and tracebacks.
The [quick start](../quickstart.md) shows how to run commands, and [Configuration keys](configuration.md) lists the keys
for `--set`.
"""
# Flags that select another parser for the same command.
FORMS = {"predict": ("--registry",), "evaluate": ("--registry",)}


class ParsingStartedError(Exception):
    """Stops a command once its parser is complete."""


def capture_parser(parse: Callable[[Sequence[str]], object], argv: Sequence[str] = ()) -> argparse.ArgumentParser:
    """Return the parser that `parse` builds for `argv`, without parsing or running anything."""
    with mock.patch.object(
        argparse.ArgumentParser, "parse_known_args", autospec=True, side_effect=ParsingStartedError
    ) as parse_known_args:
        try:
            parse(argv)
        except ParsingStartedError:
            parser: argparse.ArgumentParser = parse_known_args.call_args.args[0]
            return parser
    raise TypeError(f"{parse.__module__}.{parse.__name__} must parse its arguments with argparse.")


def list_parsers() -> Iterator[tuple[str, str, argparse.ArgumentParser]]:
    """Yield the title, the summary and the parser of every command, form and subcommand."""
    for name, summary in COMMANDS.items():
        parse = importlib.import_module(f"sparkdl.cli.commands.{name}").parse_args
        parser = capture_parser(parse)
        subcommands = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
        if subcommands:
            for subcommand in subcommands[0].choices.values():
                yield subcommand.prog, subcommand.description, subcommand
            continue
        yield parser.prog, f"{summary[0].upper()}{summary[1:]}.", parser
        for flag in FORMS.get(name, ()):
            form = capture_parser(parse, [flag])
            yield f"{parser.prog} {flag}", f"With `{flag}`, the command takes these arguments instead.", form
    parser = capture_parser(compile_kernels)
    yield parser.prog, "Compile the [kernels](../networks.md#compiled-kernels) in advance.", parser


def format_argument(action: argparse.Action) -> str:
    """Format an argument as it is typed, such as `--data PATH` or `[CONF]`."""
    value = str(action.metavar or action.dest).upper()
    if action.choices:
        value = "{" + ",".join(map(str, action.choices)) + "}"
    if action.nargs in ("+", "*"):
        value += " ..."
    if action.nargs in ("?", "*"):
        value = f"[{value}]"
    if not action.option_strings:
        return f"`{value}`"
    if action.nargs == 0:
        return ", ".join(f"`{flag}`" for flag in action.option_strings)
    return ", ".join(f"`{flag} {value}`" for flag in action.option_strings)


def format_help(action: argparse.Action) -> str:
    """Format an argument's help as a table cell. Flags become code, since Sphinx turns two hyphens into a dash."""
    text = (action.help or "") % vars(action)
    text = re.sub(r"`[^`]*`|(--\w[\w-]*|[\w.]+=\S*[^\s,.)]|'')", _quote_code, text)
    if action.option_strings and action.required:
        text += " (required)"
    return text.replace("|", "\\|")


def _quote_code(match: re.Match[str]) -> str:
    return f"`{match[0]}`" if match[1] else match[0]


def format_shared_flags(title: str, flags: Sequence[str]) -> str:
    """Format the sentence that refers to an earlier command for the meaning of these flags."""
    anchor = title.replace(" ", "-")
    names = ", ".join(f"`{flag}`" for flag in flags)
    return f"As in [`{title.removeprefix('sparkdl ')}`](#{anchor}): {names}.\n"


def render_flags() -> list[str]:
    """Return the lines of the page. A flag that means the same in several commands is described under the first."""
    lines = [INTRODUCTION]
    first_titles: dict[str, str] = {}
    for title, summary, parser in list_parsers():
        lines += [f"## `{title}`\n", f"{summary}\n", "| Argument | Meaning |", "|---|---|"]
        shared_flags: dict[str, list[str]] = {}
        for action in sorted(parser._actions, key=lambda action: bool(action.option_strings)):
            if action.dest in ("help", "verbose") or action.help == argparse.SUPPRESS:
                continue
            row = f"| {format_argument(action)} | {format_help(action)} |"
            first_title = first_titles.setdefault(row, title)
            if action.option_strings and first_title != title:
                shared_flags.setdefault(first_title, []).append(action.option_strings[-1])
            else:
                lines.append(row)
        lines.append("")
        lines += [format_shared_flags(first_title, flags) for first_title, flags in shared_flags.items()]
    return lines
