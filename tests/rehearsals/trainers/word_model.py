"""An LSTM that carries its hidden state between steps, and is updated by hand without an optimizer."""

import torch
import torch.nn.functional as F
from torch import nn

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(1111)
    text = toy.tokens(62).view(2, -1).T
    chunks = [(text[at : at + 5], text[at + 1 : at + 6]) for at in range(0, 30, 5)]
    model = nn.ModuleDict({"embed": nn.Embedding(20, 8), "lstm": nn.LSTM(8, 8), "decode": nn.Linear(8, 20)})
    carried = {"hidden": None, "lr": 2.0}
    loop = round.steps(epochs=40, loader=chunks, model=model, carried=carried)
    for _, (words, targets) in loop:
        model.zero_grad()
        output, hidden = model.lstm(F.dropout(model.embed(words), 0.2), carried["hidden"])
        carried["hidden"] = tuple(each.detach() for each in hidden)
        F.cross_entropy(model.decode(output).mT, targets).backward()
        for parameter in model.parameters():
            parameter.data -= carried["lr"] * parameter.grad
        if loop.ends_epoch:
            carried.update(hidden=None, lr=carried["lr"] / 4)


if __name__ == "__main__":
    train()
