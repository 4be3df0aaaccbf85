"""tiny_bridge.py whose loads meet passing faults, once each. load_faults: their indexes in `FAULTS`."""

import errno
import json
import sys
from pathlib import Path

from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
from megatron.core.dist_checkpointing.strategies.torch import MCoreLoadPlanner

FAULTS = (
    OSError(errno.EIO, "Input/output error"),
    RuntimeError("CUDA out of memory"),
    RuntimeError("Connection closed by peer"),
    RuntimeError("on purpose"),
)


def commit_tensor(*arguments, original=MCoreLoadPlanner.commit_tensor):
    for number in load_faults:
        if not (done := Path(f"load_fault{number}")).exists():
            done.touch()
            raise FAULTS[number]
    return original(*arguments)


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    load_faults = given.pop("load_faults")
    MCoreLoadPlanner.commit_tensor = commit_tensor
    tiny_bridge.main(given)
