"""tiny_bridge.py or any_megatron_lm.py as a script that reads a rate from a file, and a blend from a directory.

The rank that is to be killed first edits that file, and adds a data set. Without such a fault, nothing changes.

moves_data: that rank moves the data set to a directory instead. The value is its name there.
"""

import json
import os
import runpy
import shutil
import sys
from pathlib import Path

import perdure.megatron
from perdure.tests.integrations.megatron import tiny_bridge

EDITED = {"lr": 0.5, "global_batch_size": 8}


def edit_before(is_due):
    def edit_and_check(faults, kind, step):
        is_now = is_due(faults, kind, step)
        if is_now and kind == "kill" and moved_name:
            os.mkdir("staged")
            for suffix in ("bin", "idx"):
                os.rename(f"corpus.{suffix}", f"staged/{moved_name}.{suffix}")
        elif is_now and kind == "kill":
            Path("edited.json").write_text(json.dumps(EDITED))
            for suffix in ("bin", "idx"):
                shutil.copy(f"corpus.{suffix}", f"added.{suffix}")
        return is_now

    return edit_and_check


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    if given.get("enable", True):
        perdure.megatron.enable()
    os.chdir(given["home"])
    moved_name = given.pop("moves_data", None)
    if os.path.exists("staged"):
        tiny_bridge.corpus = lambda: os.path.abspath(f"staged/{moved_name}")
    tiny_bridge.Faults.is_due = edit_before(tiny_bridge.Faults.is_due)
    values = json.loads(Path("edited.json").read_text()) if Path("edited.json").exists() else {}
    rate = values.get("lr", 0.001)
    batch = values.get("global_batch_size", 4)
    blend = [os.path.abspath(path.stem) for path in Path().glob("added.idx")] + [tiny_bridge.corpus()]
    if "arguments" in given:
        given["arguments"] += f" --lr {rate} --global-batch-size {batch} --data-path {' '.join(blend)}"
        sys.argv[1] = json.dumps(given)
        runpy.run_path(str(Path(__file__).with_name("any_megatron_lm.py")), run_name="__main__")
    else:
        given["blocks"] |= {"optimizer": {"lr": rate}, "dataset": {"blend": (blend, None)}}
        given["blocks"]["train"]["global_batch_size"] = batch
        tiny_bridge.main(given)
