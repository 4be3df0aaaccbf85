"""`perdure grow`: a running job saves and goes on with the ranks that have come since its round began."""

import argparse

from ...protocol.control.operator_request import Action
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    live_job.add_arguments(parser)


def main(args: argparse.Namespace) -> int:
    return live_job.request(args, Action.GROW, "the job saves, and goes on with more ranks")
