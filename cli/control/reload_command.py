"""`perdure reload`: saves a checkpoint and continues in new processes, which load the current code."""

import argparse

from ...protocol.control.operator_request import Action
from . import live_job

add_arguments = live_job.add_restart_arguments


def main(args: argparse.Namespace) -> int:
    if_failing = "if the new code fails before its first step, the job logs KEPT_CODE and goes back to its earlier code"
    return live_job.request(args, Action.RELOAD, f"the job is restarting in new processes; {if_failing}")
