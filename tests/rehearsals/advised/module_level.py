"""A script without any function around its loop, like nanoGPT. It carries variables of many types between steps."""

import os

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


def make_decay(calls):
    def decay():
        calls["count"] += 1
        return 1 / calls["count"]

    return decay


os.makedirs("logs", exist_ok=True)
torch.manual_seed(0)
model = toy.mlp()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = DataLoader(toy.vectors(16), 4)
average = torch.optim.swa_utils.AveragedModel(model)
noise = np.random.default_rng(0)
X = torch.randn(4, 8)
baseline = 0.0
stale = ""
first_loss = None
first = {"norm": None}
calls = {"count": 0}
decay = make_decay(calls)
loop = perdure.steps(
    100,
    model=model,
    optimizer=optimizer,
    loader=loader,
    average=average,
    noise=noise,
    X=X,
    baseline=baseline,
    stale=stale,
    first_loss=first_loss,
    first=first,
    calls=calls,
)
for step, (x, y) in loop:
    try:
        logits = model(x + X * noise.random())
        X = torch.randn(4, 8)
        loss = F.cross_entropy(logits, y)
        if step == 1:
            first_loss = loss.item().hex()
            first["norm"] = x.norm().item().hex()
        baseline += 0.1 * (loss.item() - baseline)
        optimizer.zero_grad()
        (loss * decay() * baseline / float.fromhex(first_loss) / float.fromhex(first["norm"])).backward()
        optimizer.step()
        average.update_parameters(model)
        stale += "."
    except Exception as error:
        print(error)
        raise
    if len(stale) == 6:
        break
