"""What the scripts of the random test share: each finished step is recorded, and takes long until `hurry` exists."""

import hashlib
import json
import os
import time

import torch


def finish_step(step, parameters):
    values = b"".join(each.detach().float().cpu().numpy().tobytes() for each in parameters)
    line = {
        "step": step,
        "rank": torch.distributed.get_rank(),
        "bits": hashlib.sha256(values).hexdigest(),
        "attempt": int(os.environ.get("SLURM_RESTART_COUNT", 0)),
        "pid": os.getpid(),
        "node": os.environ.get("SLURMD_NODENAME"),
    }
    with open("trace.jsonl", "a") as file:
        file.write(json.dumps(line) + "\n")
    if not os.path.exists("hurry"):
        time.sleep(float(os.environ["STEP_S"]))
