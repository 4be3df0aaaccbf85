"""`perdure drain NODE|RANK`: a running job saves and goes on without a node or a rank, whose processes end."""

import argparse

from ...protocol.control.operator_request import Action
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("target", metavar="NODE|RANK", help="a node's name, or the number of a rank")
    live_job.add_arguments(parser)


def main(args: argparse.Namespace) -> int:
    done = f"the job saves, and goes on without {args.target}"
    return live_job.request(args, Action.DRAIN, done, target=args.target)
