"""A fine-tuning that needs another optimizer once it unfreezes its first layer."""

import pytest
import torch

from .runs import Run, build, update, weights


def test_the_message_says_that_the_optimizer_was_replaced():
    def train(round):
        model, adam, loader = build()
        for epoch, batches in round.epochs(2, loader=loader, model=model, optimizer=adam):
            if epoch == 1:
                adam = torch.optim.Adam(model.parameters())
            for batch in batches:
                update(model, adam, batch)

    with pytest.raises(Exception, match=r"replaced the optimizer.*step 6.*variable adam.*first=first"):
        Run(train)


def test_the_advised_form_resumes_exactly():
    def train(round):
        model, second, loader = build()
        first = torch.optim.Adam(model[2].parameters())
        for epoch, batches in round.epochs(2, loader=loader, model=model, first=first, second=second):
            optimizer = first if epoch < 1 else second
            model[0].requires_grad_(epoch >= 1)
            for batch in batches:
                update(model, optimizer, batch)
        return weights(model)

    calm = Run(train)
    for step in (3, 5, 7):
        assert Run(train, calm.saved, step).result == calm.result
