"""Runs one program of tests/faults/programs, with the kill of this comparison."""

from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import compare_kit as kit
import program_kit
import torch.distributed as dist

import perdure

NAME = kit.OPTIONS["program"]
random_batch = program_kit.batch


def batch(step):
    kit.begin_step(step)
    return random_batch(step)


program_kit.batch = batch
import_module("ordinary_programs")
dist.init_process_group("gloo")
program_kit.run(NAME, SimpleNamespace(steps=perdure.steps, epochs=perdure.epochs))
kit.report(Path(f"{NAME}.{kit.rank()}").read_text()[:8])
dist.barrier()
dist.destroy_process_group()
