"""A hand-written loop with DDP. Its only durable checkpoints are those at which the validation has improved."""

import compare_kit as kit
import torch
from varied_kit import ACCUMULATE, STEPS, may_be_slow, train_step

import perdure

BEST_STEP = 5


@perdure.resilient
def train(round):
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(kit.exact_model())
    optimizer = may_be_slow(kit.exact_optimizer(model))
    best = {"loss": float("inf")}
    state = perdure.exact_state(model=model, optimizer=optimizer, best=best)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, STEPS + 1):
        train_step(step, model, optimizer)
        round.ping(step)
        if step % ACCUMULATE:
            continue
        loss = abs(step - BEST_STEP)
        is_best = loss < best["loss"]
        best["loss"] = min(loss, best["loss"])
        if round.checkpointer.due(step) or is_best:
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            break
    kit.report(model)


train()
