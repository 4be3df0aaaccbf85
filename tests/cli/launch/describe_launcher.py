"""Prints the options of the launcher whose module is the argument, as JSON. It also runs in other environments."""

import dataclasses
import json
import sys
from importlib import import_module


def options_of(module):
    return [
        {
            "dest": action.dest,
            "flags": action.option_strings,
            "nargs": action.nargs,
            "has_variable": type(action).__name__ in ("env", "check_env"),
        }
        for action in module.get_args_parser()._actions
        if action.option_strings and action.dest != "help"
    ]


if __name__ == "__main__":
    launcher = import_module(sys.argv[1])
    described = {"options": options_of(launcher)}
    if hasattr(launcher, "FaultToleranceConfig"):
        described["fields"] = dataclasses.asdict(launcher.FaultToleranceConfig())
    print(json.dumps(described, default=str))
