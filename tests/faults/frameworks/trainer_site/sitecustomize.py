"""Adds the faults and the digest of framework_kit.py to any script that uses Hugging Face's `Trainer`."""

import atexit
import os

from perdure.protocol.patching.patches import PERMANENT


def enter(original, callback, args, *more, **kwargs):
    __import__("framework_kit").enter_directory()
    os.makedirs(args.output_dir, exist_ok=True)
    return original(callback, args, *more, **kwargs)


def step(original, callback, args, state, *more, **kwargs):
    __import__("framework_kit").reach("step", state.global_step + 1)
    return original(callback, args, state, *more, **kwargs)


def end(original, callback, args, state, *more, model, **kwargs):
    import framework_kit
    import torch

    framework_kit.reach("end", 0)
    shards = [getattr(each, "ds_tensor", each).detach().clone() for each in model.parameters()]  # for ZeRO-3
    framework_kit.finish(torch.nn.ParameterList(shards), state.global_step, draws=False)
    if os.environ["TORCHELASTIC_RUN_ID"] == "alone":  # gloo's threads may abort a process that finalizes with a group
        atexit.register(os._exit, 0)
    return original(callback, args, state, *more, model=model, **kwargs)


def install(module):
    if not hasattr(module.DefaultFlowCallback.on_train_end, "__wrapped__"):
        for name, around in {"on_init_end": enter, "on_step_begin": step, "on_train_end": end}.items():
            PERMANENT.wrap(module.DefaultFlowCallback, name, around)


if "SCRIPT_OPTIONS" in os.environ:
    PERMANENT.when_imported("transformers.trainer_callback", install)
