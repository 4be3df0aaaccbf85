"""`perdure drain NODE|RANK`: saves a checkpoint, stops a node or rank, and continues the job without it."""

import argparse

from ...protocol.control.operator_request import Action
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("target", metavar="NODE|RANK", help="The node name or rank number to remove from the job.")
    live_job.add_restart_arguments(parser)


def main(args: argparse.Namespace) -> int:
    done = f"the job is restarting without {args.target}"
    return live_job.request(args, Action.DRAIN, done, target=args.target)
