"""A library that `--preload` names sets an environment variable at its import, as Transformer Engine does."""

import os
import time

import compare_kit as kit
import training_library  # noqa: F401

import perdure

for step, _ in perdure.steps(12, model=kit.exact_model()):
    if step == kit.KILL_STEP and kit.KILL_ORDER.exists():
        time.sleep(5)  # a real training outlasts the fork server's imports
    kit.begin_step(step)
kit.report(os.environ.get("KERNELS_INCLUDE_DIR", "unset"))
