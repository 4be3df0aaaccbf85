"""tiny_bridge.py as a script whose configuration depends on its process, and with a Bridge of another version.

batch_per_rank: the global batch is this many samples for each rank of WORLD_SIZE.
own_directory: each process builds another `save` and `load`.
new_bridge: pretend to be Bridge 0.9.0. With "entry" or "file", its checkpoints have one more of those.

If the file `edited.json` exists at the start, its blocks replace the given ones.
"""

import json
import os
import sys
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
from megatron.bridge import package_info
from megatron.bridge.training import checkpointing
from megatron.bridge.training.callbacks import Callback


def upgrade_bridge(addition):
    package_info.__version__ = "0.9.0"
    generate = checkpointing.generate_state_dict
    save_modelopt_state = checkpointing.save_sharded_modelopt_state

    def generate_state_dict(ckpt_cfg, model, optimizer, opt_param_scheduler, rng_state, **more):
        return generate(ckpt_cfg, model, optimizer, opt_param_scheduler, rng_state, **more) | {"curriculum": 1}

    def save_file(model, directory, *more):
        save_modelopt_state(model, directory, *more)
        Path(directory).mkdir(exist_ok=True)
        Path(directory, "curriculum.json").write_text("1")

    if addition == "entry":
        generate_state_dict.__wrapped__ = generate
        checkpointing.generate_state_dict = generate_state_dict
    if addition == "file":
        checkpointing.save_sharded_modelopt_state = save_file


class Batches(Callback):
    def on_train_start(self, context):
        config = context.state.cfg
        facts = {"word": "batch", "size": config.train.global_batch_size, "rate": config.optimizer.lr}
        with open("reports.jsonl", "a") as file:
            file.write(json.dumps(facts) + "\n")


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    edited = Path(given["home"], "edited.json")
    if edited.exists():
        given["blocks"] |= json.loads(edited.read_text())
    if samples := given.pop("batch_per_rank", 0):
        given["blocks"]["train"]["global_batch_size"] = samples * int(os.environ["WORLD_SIZE"])
    if given.pop("own_directory", False):
        given["blocks"]["checkpoint"] |= dict.fromkeys(("save", "load"), f"run-{os.getpid()}")
    if addition := given.pop("new_bridge", ""):
        upgrade_bridge(addition)
    tiny_bridge.main(given, [Batches()])
