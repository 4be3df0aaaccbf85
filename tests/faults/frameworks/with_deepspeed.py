"""Trains one DeepSpeed engine for each of several configurations side by side, in a resilient function."""

import gc
import random
import weakref
from contextlib import nullcontext

from perdure.tests.faults.frameworks.deepspeed_on_cpu import deepspeed

# isort: split
import numpy as np
import torch
from framework_kit import OPTIONS, enter_directory, finish, noise, reach
from torch import nn

import perdure

ACCUMULATE, STEPS = 2, 8
BF16 = {"bf16": {"enabled": True}}
FP16 = {"fp16": {"enabled": True, "initial_scale_power": 19, "loss_scale_window": 2, "hysteresis": 1}}
CONFIGURATIONS = {
    "zero0": (0, {}),
    "zero1": (1, {}),
    "zero2": (2, {}),
    "zero3": (3, {}),
    "zero0_fp16": (0, FP16),
    "zero1_bf16": (1, BF16 | {"data_types": {"grad_accum_dtype": "fp32"}}),
    "zero2_fp16": (2, FP16),
    "zero3_init": (3, BF16),
}
earlier = []


def build(name, stage, more):
    zero = {"stage": stage, "reduce_bucket_size": 1000, "stage3_param_persistence_threshold": 10, "sub_group_size": 30}
    config = {"train_micro_batch_size_per_gpu": 4, "gradient_accumulation_steps": ACCUMULATE, "zero_optimization": zero}
    config |= {"gradient_clipping": 0.5, "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 9}}, **more}
    with deepspeed.zero.Init(config_dict_or_path=config) if name == "zero3_init" else nullcontext():
        model = nn.Sequential(nn.Linear(5, 9), nn.LayerNorm(9), nn.Dropout(0.2), nn.Linear(9, 7), nn.Linear(7, 1))
    model[3].requires_grad_(False)
    model.register_buffer("seen", torch.zeros(()))
    groups = [{"params": model[:2].parameters()}, {"params": model[4].parameters(), "weight_decay": 0}]
    return deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(groups), config=config)[0]


def micro_step(engines):
    for engine in engines.values():
        batch = (torch.randn(4, 5) + noise()).to(engine.get_data_types()[0])
        engine.module.seen += batch.mean()
        engine.backward(engine(batch).float().square().mean())
        engine.step()


@perdure.resilient
def train(round):
    deepspeed.init_distributed("gloo")
    # The frozen layers are right only if they are restored.
    torch.manual_seed(round.rank + (100 if round.resume else 0))
    engines = {name: build(name, *each) for name, each in CONFIGURATIONS.items()}
    gc.collect()
    gc.collect()  # the first one frees autograd's nodes, which hold further cycles
    assert not any(weight() is not None for weights in earlier for weight in weights), "an engine has leaked"
    earlier.append([weakref.ref(engine.module[0].weight) for engine in engines.values()])
    entries = {**engines, "optimizers": [each.optimizer for each in engines.values()], "model": engines["zero3"].module}
    if OPTIONS["loop"] == "steps":
        for step, _ in round.steps(ACCUMULATE * STEPS, **entries):
            reach("step", step)
            micro_step(engines)
    else:
        state = perdure.exact_state(**entries)
        for step in range((round.checkpointer.restore(state) or 0) + 1, STEPS + 1):
            for number in range(ACCUMULATE):
                reach("step", ACCUMULATE * (step - 1) + number + 1)
                micro_step(engines)
            round.ping(step)
            if round.checkpointer.due(step):
                round.checkpointer.save(step, state)
            if round.should_stop(step):
                return
    assert 0 < engines["zero2_fp16"].skipped_steps < STEPS - 2, engines["zero2_fp16"].skipped_steps
    models = nn.ModuleList(each.module for each in engines.values())
    progress = [(each.global_steps, each.skipped_steps, each.get_lr()) for each in engines.values()]
    with deepspeed.zero.GatheredParameters([each for each in models.parameters() if hasattr(each, "ds_id")]):
        finish(models, progress)


enter_directory()
random.seed(0)
np.random.seed(0)
train()
