"""`perdure set NAME=VALUE ...`: changes settings of a running job and of its later attempts."""

import argparse
import os

from ...protocol.config.changeable import CHANGEABLE, refusal_of
from ...protocol.config.knobs import Value, parse
from ...protocol.config.values import PathContext, Unusable
from ...protocol.control.operator_request import Action
from ...protocol.host.text import excerpt
from ...protocol.settings import KNOBS
from ..configuration import MAX_VALUE
from ..printing import UsageError
from . import live_job

EXAMPLE = "write for example soft_timeout=10m"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "words",
        nargs="+",
        metavar="NAME=VALUE",
        help=f"A setting and its new value, written as for `perdure run`. These can change: {', '.join(CHANGEABLE)}.",
    )
    live_job.add_arguments(parser)


def main(args: argparse.Namespace) -> int:
    values = _values(args)
    return live_job.request(args, Action.SET, "the settings are changed", values=values)


def _values(args: argparse.Namespace) -> dict[str, Value]:
    """Parse the assignments, and take the remaining word for the job. Raises UsageError."""
    values: dict[str, Value] = {}
    jobs: list[str] = []
    for word in filter(None, (*args.words, args.named_job)):
        key, equals, text = word.partition("=")
        name = key.strip().lower().replace("-", "_")
        if not equals and name in KNOBS:
            raise UsageError(f"{name} has no value: {EXAMPLE}")
        if not equals or "/" in key:
            jobs.append(word)
        elif name in values:
            raise UsageError(f"{name} is given twice: leave out one of the values")
        else:
            values[name] = _parsed(name, text)
    if not values or len(jobs) > 1:
        raise UsageError(f"{excerpt(jobs[-1] if jobs else '')} is not of the form NAME=VALUE: {EXAMPLE}")
    args.named_job = jobs[0] if jobs else None
    return values


def _parsed(name: str, text: str) -> Value:
    if refusal := refusal_of(name):
        raise UsageError(refusal)
    if len(text) > MAX_VALUE:
        raise UsageError(f"{name}={excerpt(text)}: a value must not be longer than {MAX_VALUE} characters; shorten it")
    try:
        return parse(KNOBS[name], text, text=True, context=PathContext(os.getcwd(), dict(os.environ)))
    except Unusable as error:
        example = "" if error.example is None else f" {name}={error.example}"
        raise UsageError(f"{name}={excerpt(text)}: {error.rule}; {error.fix}{example}") from None
