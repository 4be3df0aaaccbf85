"""`python -m perdure.megatron SCRIPT ...` runs an unmodified script, or `-m MODULE`, after calling `enable`."""

import os
import runpy
import sys

from . import enable

USAGE = "usage: python -m perdure.megatron (SCRIPT | -m MODULE) [ARGUMENT ...]"


def main(arguments: list[str]) -> None:
    is_module = arguments[:1] == ["-m"]
    sys.argv = arguments[1:] if is_module else arguments
    if not sys.argv or sys.argv[0].startswith("-"):
        print(USAGE, file=sys.stderr)
        raise SystemExit(2)
    if not is_module and not os.path.exists(sys.argv[0]):
        print(f"python -m perdure.megatron: {sys.argv[0]} does not exist", file=sys.stderr)
        raise SystemExit(2)
    enable()
    if is_module:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        return
    if not sys.flags.safe_path:
        sys.path.insert(0, os.path.dirname(os.path.realpath(sys.argv[0])))
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1:])
