"""An argument parser that suggests a replacement for each unknown option.

For a torchrun option it names perdure's equivalent, and otherwise the most similar option. A bad command line exits
with ExitCode.USAGE, because argparse's code 2 is what a trainer with bad arguments exits with.
"""

import argparse
import re
import shutil
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn

from ..protocol.exit_codes import ExitCode
from ..protocol.host.text import USER_TEXT_LIMIT, excerpt
from .short_help import ShortHelp

TORCHRUN: dict[str, tuple[str, ...]] = {
    "nproc-per-node": ("--nproc",),
    "nnodes": ("--agents", "--nodes"),
    "max-restarts": ("--num-in-job-restarts; training progress resets that count",),
    "local-addr": ("--advertise",),
    **dict.fromkeys(("tee", "redirects", "log-dir", "local-ranks-filter", "role"), ()),
}
"""What may replace a torchrun option in commands other than `perdure run`, which accepts them all."""


HELP_COLUMNS, OPTION_COLUMNS = 100, 27
"""The total width of `--help`, and the width of its option column."""


def readable_help(prog: str) -> argparse.HelpFormatter:
    """Return a `--help` formatter whose width is limited to HELP_COLUMNS."""
    columns = min(shutil.get_terminal_size((HELP_COLUMNS, 0)).columns, HELP_COLUMNS)
    return argparse.HelpFormatter(prog, max_help_position=OPTION_COLUMNS, width=columns)


class _FullHelp(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *args: Any, **kwargs: Any) -> NoReturn:
        assert isinstance(parser, Parser)
        parser.short_help = None
        parser.print_help()
        parser.exit()


class Parser(argparse.ArgumentParser):
    """An ArgumentParser whose errors end with ExitCode.USAGE."""

    def __init__(self, short_help: ShortHelp | None = None, **options: Any) -> None:
        super().__init__(formatter_class=readable_help, **options)
        self.abbreviated: Sequence[str] = ()
        """The options that may be abbreviated, because torchrun allows that: `--nnode` is common."""
        self.actions: Sequence[str] = ()
        """The command's actions, of which the first may be left out before a directory or a job."""
        self.is_target: Callable[[str], bool] = lambda word: False
        """Whether a word that resembles an action names an existing directory or job."""
        self.takes_arguments = False
        """Whether the words after `--` go to `arguments`. argparse would give the first to an optional positional."""
        self.short_help = short_help
        if short_help is not None:
            text = "List all options and settings."
            self.add_argument("--help-all", action=_FullHelp, nargs=0, default=argparse.SUPPRESS, help=text)

    def format_help(self) -> str:
        if self.short_help is None:
            return super().format_help()
        actions = self._option_string_actions
        head = readable_help(self.prog)
        options = readable_help(self.prog)
        head.add_usage(self.usage, (), ())
        head.add_text(self.description)
        options.start_section("common options")
        options.add_arguments(actions[flag] for flag in (*self.short_help.options.split(), "--help-all"))
        options.end_section()
        return f"{head.format_help()}\nexamples:\n{self.short_help.examples}\n{options.format_help()}"

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        if self.takes_arguments:
            end = args.index("--") if "--" in args else len(args)
            self.set_defaults(arguments=args[end + 1 :])
            args = args[:end]
        if self.actions and args and self._omits_action(args[0]):
            args = [self.actions[0], *args]
        return super().parse_known_args(self._expanded(list(args)) if self.abbreviated else args, namespace)

    def _omits_action(self, first: str) -> bool:
        if first.startswith("-") or first in self.actions:
            return False
        return not nearest(first, self.actions, 0.8) or self.is_target(first)

    def _expanded(self, words: list[str]) -> list[str]:
        """Return `words` with the unambiguous abbreviations before the user's program written out."""
        actions = self._option_string_actions
        at = 0
        while at < len(words) and words[at].startswith("-") and words[at] != "--":
            flag, equals, value = words[at].partition("=")
            meant = [] if flag in actions else [each for each in self.abbreviated if each.startswith(flag)]
            if len({actions[each].dest for each in meant}) == 1:
                flag = meant[0]
                words[at] = flag + equals + value
            at += 2 if flag in actions and actions[flag].nargs != 0 and not equals else 1
        return words

    def error(self, message: str) -> NoReturn:
        usage = self.format_usage()
        self.exit(ExitCode.USAGE, f"{usage}{self.prog}: {excerpt(message, USER_TEXT_LIMIT)}\n")

    def refuse(self, unknown: Sequence[str]) -> NoReturn:
        """Exit with one error for the words that argparse has left over."""
        known = list(self._option_string_actions)
        flags = [word for word in unknown if word.startswith("-")] or unknown
        self.error("; ".join(_unknown_option_message(flag, known) for flag in flags))


def positive_integer(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer, such as 2")
    return int(text)


def byte_count(text: str) -> int:
    """Parse a size such as `30GB`, `1.5G` or `512MiB`."""
    found = re.fullmatch(r"(\d{1,18}(?:\.\d+)?) ?(?:([kmgt])(i?))?b?", text.strip().lower())
    if found is not None:
        number, unit, is_binary = found.groups("")
        base = 1024 if is_binary else 1000
        if nbytes := int(float(number) * base ** ("", "k", "m", "g", "t").index(unit)):
            return nbytes
    raise argparse.ArgumentTypeError(f"{text!r} is not a positive size, such as 500MB or 2GiB")


def nearest(name: str, known: Iterable[str], similarity: float = 0.6) -> str | None:
    """Return the known name that is most similar to `name`, or None if none is similar."""
    import difflib  # `perdure --help` does not need it

    found = difflib.get_close_matches(name[:100], known, n=1, cutoff=similarity)
    return found[0] if found else None


def _unknown_option_message(word: str, known: Sequence[str]) -> str:
    """Return the error message for the unknown option `word`, given the valid options."""
    if not word.startswith("-"):
        return f"unexpected argument {word}; see --help"
    flag = word.partition("=")[0]
    name = flag.lstrip("-").replace("_", "-")
    if name in TORCHRUN:
        fixes = (f"use {other}" for other in TORCHRUN[name] if other.partition(";")[0] in known)
        return f"{flag} is an option of torchrun: {next(fixes, 'pass it to `perdure run`')}"
    if name.startswith("ft-") and "--ft-cfg-path" not in known:
        return f"{flag} is an option of ft_launcher: pass it to `perdure run`"
    meant = nearest("--" + name, known)
    if meant is not None:
        return f"unknown option {flag}; did you mean {meant}?"
    return f"unknown option {flag}; see {'--help-all' if '--help-all' in known else '--help'}"
