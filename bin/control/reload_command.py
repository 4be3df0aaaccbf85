"""`perdure reload`: a running job saves and goes on in new processes, which run the program as it is now."""

import argparse

from ...protocol.control.operator_request import Action
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    live_job.add_arguments(parser)


def main(args: argparse.Namespace) -> int:
    return live_job.request(args, Action.RELOAD, "the job saves, and goes on in new processes")
