"""Small trainers whose state dicts leave something out. Each returns its entries, and a function that runs a step."""

import copy
import io
import itertools
import logging
import random
import tempfile
from collections import deque
from functools import partial
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.jit._script import script  # torch 2.16 has no public name for it
from torch.nn.utils import parametrizations, parametrize, prune
from torch.optim import SGD, Adam, RAdam, lr_scheduler, swa_utils
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset

from perdure import ResumableLoader

CHANGE = 3
"""The step in which a trainer makes a change that it does not repeat."""


def base(*layers):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), *layers, nn.Linear(4, 1))
    return model, Adam(model.parameters(), lr=0.05)


def update(model, optimizer, batch=None):
    model.zero_grad()
    (model(torch.randn(3, 4) if batch is None else batch) - 1).square().mean().backward()
    optimizer.step()


def changing(change, *layers, repeats=False):
    """Return a trainer that calls `change` once. repeats: its set-up does that, as the refusal advises."""

    def trainer(resumed=0):
        model, optimizer = base(*copy.deepcopy(layers))
        if repeats and resumed >= CHANGE:
            change(model, optimizer)

        def train(step):
            update(model, optimizer)
            if step == CHANGE:
                change(model, optimizer)

        return {"model": model, "optimizer": optimizer}, train

    return trainer


def plain(*layers):
    return changing(lambda *_: None, *layers)


# ---- optimizers and schedulers ------------------------------------------------------------------------------------


class Warmup(lr_scheduler.LRScheduler):
    def __init__(self, optimizer, then):
        self.then = then
        super().__init__(optimizer)

    def get_lr(self):
        return self.base_lrs

    def step(self):
        (super() if self.last_epoch < 2 else self.then).step()


def scheduled(make):
    def trainer(resumed=0):
        model, optimizer = base()
        scheduler = make(optimizer)
        return {"model": model, "optimizer": optimizer, "scheduler": scheduler}, lambda _: (
            update(model, optimizer),
            scheduler.step(),
        )

    return trainer


def sequential(optimizer):
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.MultiStepLR(optimizer, [2])]
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


def held_group(resumed=0):
    model, optimizer = base()
    (group,) = optimizer.param_groups
    return {"model": model, "optimizer": optimizer}, lambda step: (
        group.update(lr=0.1 / step),
        update(model, optimizer),
    )


def inner_optimizer(resumed=0):
    model, inner = base()
    outer = SGD(model.parameters())
    outer.inner = inner
    return {"model": model, "optimizer": outer}, lambda _: update(model, inner)


class Agent(nn.Module):
    def __init__(self):
        super().__init__()
        self.net, self.optimizer = base()


def optimizer_in_a_module(resumed=0):
    agent = Agent()
    return {"model": agent}, lambda _: update(agent.net, agent.optimizer)


def switching(container):
    """Replaces its optimizer by one of another class, and its scheduler by one of the same class."""

    def trainer(resumed=0):
        torch.manual_seed(0)
        model, first = base(nn.Linear(4, 5000), nn.Linear(5000, 4))
        held = container(optimizer=first, scheduler=lr_scheduler.StepLR(first, 1, 0.9), average=None)

        def train(step):
            parts = getattr(held, "__dict__", held)
            update(model, parts["optimizer"])
            parts["scheduler"].step()
            if parts["average"] is not None:
                parts["average"].update_parameters(model[0])
                model[0].bias.data += parts["average"].module.bias.data
            if step == CHANGE:
                parts["optimizer"] = RAdam(model.parameters(), lr=1e-6)
                parts["scheduler"] = lr_scheduler.StepLR(parts["optimizer"], 1, 0.5)
                parts["average"] = swa_utils.AveragedModel(model[0])

        return {"model": model, "held": held}, train

    return trainer


def add_head(model, optimizer):
    model.append(nn.Linear(1, 1))
    optimizer.add_param_group({"params": model[-1].parameters(), "lr": 0.3})


def growing(container):
    def trainer(resumed=0):
        torch.manual_seed(0)
        points = nn.Parameter(torch.randn(2, 3))
        model, optimizer = container({"points": points}), SGD([points], lr=0.1, momentum=0.9)

        def train(step):
            nonlocal points
            optimizer.zero_grad()
            (points - torch.randn(3)).square().mean().backward()
            optimizer.step()
            if step % 2 == 0:
                momentum = optimizer.state.pop(points)["momentum_buffer"]
                model["points"] = points = nn.Parameter(points.detach().repeat(2, 1))
                optimizer.state[points] = {"momentum_buffer": momentum.repeat(2, 1)}
                optimizer.param_groups[0]["params"] = [points]

        return {"model": model, "optimizer": optimizer}, train

    return trainer


def widen(model, optimizer):
    for layer, dim in ((model[0], 0), (model[1], 1)):
        layer.weight.data = torch.cat([layer.weight.data] * 2, dim)
    model[0].bias.data = model[0].bias.data.repeat(2)
    model.zero_grad()
    optimizer.state.clear()


# ---- modules ------------------------------------------------------------------------------------------------------


class Stateful(nn.Module):
    """Keeps several kinds of state outside of its state dict."""

    def __init__(self):
        super().__init__()
        self.calls, self.hidden, self.window = 0, None, deque(maxlen=2)
        self.mean, self.large, self.random = torch.zeros(4), np.zeros(20_000), random.Random(0)
        self.activation = torch.tanh

    def forward(self, inputs):
        self.calls += 1
        self.window.append(self.random.random())
        self.mean.lerp_(inputs.detach().mean(0), 0.5)
        self.hidden = inputs if self.hidden is None else inputs + self.hidden.detach() / self.calls
        return self.activation(self.hidden * sum(self.window) - self.mean + self.large[0])


def change_stateful(model, _):
    model[1].large += 1
    model[1].activation = partial(torch.nn.functional.leaky_relu, negative_slope=0.5)


class LazySetup(nn.Module):
    """Opens a file and adds a hook in its first call, behind a flag."""

    def __init__(self):
        super().__init__()
        self.is_ready, self.inner = False, nn.Identity()

    def forward(self, inputs):
        if not self.is_ready:
            self.is_ready = True
            self.log = logging.getLogger(__name__)
            self.inner.register_forward_hook(lambda module, inputs, output: 2 * output)
        self.log.debug("forward")
        return self.inner(inputs)


class Transposed(nn.Linear):
    cache = None

    def forward(self, inputs):
        if self.cache is None:
            self.cache = self.weight.detach().t()
        return inputs @ self.cache + self.bias


class Window(nn.Module):
    """Keeps a view of its buffer."""

    def __init__(self):
        super().__init__()
        self.register_buffer("sums", torch.zeros(6))
        self.view = None

    def forward(self, inputs):
        if self.view is None:
            self.view = self.sums[1:5]
        self.sums += 1
        return inputs + self.view


class Bank(nn.Module):
    """Writes single elements through `.data`, which leaves no sign."""

    def __init__(self):
        super().__init__()
        self.bank = torch.zeros(200, 200)

    def forward(self, inputs):
        self.bank.data[0, 1] += 1
        return inputs + self.bank.sum()


class Copying:
    """Its state dict has a copy of the shape of `Bank.bank`."""

    def state_dict(self):
        return {"copy": torch.ones(200, 200)}

    def load_state_dict(self, state):
        pass


def beside_a_copy(resumed=0):
    entries, train = changing(lambda model, _: model[1].bank.add_(1e-3), Bank())()
    return entries | {"other": Copying()}, train


def scripted(resumed=0):
    model, optimizer = base(script(nn.Sequential(nn.BatchNorm1d(4), nn.Dropout())))
    return {"model": model, "optimizer": optimizer}, lambda step: (
        update(model, optimizer),
        step == CHANGE and model[1].eval(),
    )


def averaged(resumed=0):
    model, optimizer = base(nn.BatchNorm1d(4))
    average = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.5))
    return {"model": average, "trained": model, "optimizer": optimizer}, lambda _: (
        update(model, optimizer),
        average.update_parameters(model),
    )


def scaled(resumed=0):
    (model, optimizer), scaler = base(), torch.GradScaler("cpu", growth_interval=2)

    def train(_):
        optimizer.zero_grad()
        scaler.scale(model(torch.randn(3, 4)).sum()).backward()
        scaler.step(optimizer)
        scaler.update()

    return {"model": model, "optimizer": optimizer, "scaler": scaler}, train


class App:
    """Saves a model and an optimizer, and forgets a teacher."""

    def __init__(self):
        torch.manual_seed(0)
        self.model, self.optimizer = base(nn.Linear(4, 5000), nn.Linear(5000, 4))
        self.teacher = copy.deepcopy(self.model).requires_grad_(False)

    def state_dict(self):
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state):
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])


def incomplete_state_dict(resumed=0):
    app = App()

    def train(_):
        update(app.model, app.optimizer, torch.randn(3, 4) * app.teacher(torch.ones(4)))
        torch._foreach_lerp_(list(app.teacher.parameters()), [p.detach() for p in app.model.parameters()], 0.5)

    return {"app": app, "model": app.model}, train


class World:
    """Pickles only its constructor's argument."""

    def __init__(self, size):
        self.size, self.position = size, np.random.default_rng(0).random(size, "f")

    def __getstate__(self):
        return {"size": self.size}

    def __setstate__(self, state):
        vars(self).update(vars(World(**state)))


def environment(resumed=0):
    (model, optimizer), world = base(), World(4)

    def train(_):
        world.position = world.position * 0.5 + torch.randn(4).numpy()
        update(model, optimizer, torch.from_numpy(world.position))

    return {"model": model, "optimizer": optimizer, "world": world}, train


# ---- data ---------------------------------------------------------------------------------------------------------


class Shift:
    def __init__(self, by):
        self.by = by

    def __call__(self, row):
        return row + self.by


class Images(Dataset):
    """Has a cache of decoded samples, and opens its file lazily."""

    def __init__(self):
        self.rows, self.order = torch.randn(600, 4), list(range(600))
        self.mosaic, self.transforms = True, [Shift(1), Shift(2)]
        self.cache, self.file, self.is_open = {}, None, False

    def __len__(self):
        return 8

    def __getitem__(self, index):
        if not self.is_open:
            self.file, self.is_open = tempfile.SpooledTemporaryFile(), True  # noqa: SIM115
            self.file.close()
        assert self.file is not None
        self.cache.setdefault(index, torch.zeros(100_000))
        row = self.rows[self.order[index]] * (1 + self.mosaic)
        for transform in self.transforms:
            row = transform(row)
        return row


class Stream(IterableDataset):
    """Owns its position, which it resets when it begins again."""

    def __init__(self):
        self.at, self.has_begun, self.scale, self.shift = 0, False, 1.0, 0

    def __iter__(self):
        self.at = self.at * (not self.has_begun)
        self.has_begun = True
        while self.at < 100:
            self.at += 1
            yield torch.full((4,), self.at * self.scale / 10 + self.shift)

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


class Shard(Dataset):
    """Opens its file on first use."""

    def __init__(self, open_file):
        self.open_file, self.file, self.cache = open_file, None, {}

    def __len__(self):
        return 1

    def __getitem__(self, index):
        if self.file is None:
            self.file = self.open_file()
        self.cache.setdefault(index, torch.zeros(300_000))
        return torch.ones(4)


def sharded(resumed=0):
    model, optimizer = base()
    loader = ResumableLoader(DataLoader(ConcatDataset([Shard(lambda: np.zeros(200_000)) for _ in range(9)])))
    batches = loader.cycle()
    return {"model": model, "optimizer": optimizer, "loader": loader}, lambda _: update(model, optimizer, next(batches))


class OpenShard(Dataset):
    """Keeps one shard open, and an evicting cache that is too large to be saved."""

    def __init__(self):
        self.number, self.file, self.scale = 0, io.BytesIO(bytes(1)), 1
        self.cache, self.recent, self.size, self.factor = {}, deque(), 0, 1.0

    def __len__(self):
        return 20

    def __getitem__(self, index):
        if self.number != index // 3:
            self.number, self.file = index // 3, io.BytesIO(bytes([index // 3]))
        self.cache[index] = torch.zeros(200_000)
        self.recent.append(index)
        self.size += 1
        if self.size > 3:
            del self.cache[self.recent.popleft()]
            self.size -= 1
        return torch.full((4,), float(self.file.getvalue()[0] * self.scale * self.factor))


class Files(list):
    """A list that loads its samples."""

    def __getitem__(self, index):
        return torch.full((4,), super().__getitem__(index) / 300)


def loading(change, dataset=Images, *, shuffle=True):
    def trainer(resumed=0):
        model, optimizer = base()
        loader = ResumableLoader(DataLoader(dataset(), 1 + shuffle, shuffle=shuffle))
        batches = loader.cycle()

        def train(step):
            update(model, optimizer, next(batches))
            if step == CHANGE:
                change(loader.dataset)

        return {"model": model, "optimizer": optimizer, "loader": loader}, train

    return trainer


def change_images(dataset):
    dataset.mosaic = False
    dataset.transforms[0].by = 5
    dataset.transforms[1] = Shift(7)
    dataset.order.reverse()
    dataset.rows *= 2


def streaming(resumed=0):
    (model, optimizer), stream = base(), Stream()
    batches = iter(stream)

    def train(step):
        update(model, optimizer, next(batches))
        if step == CHANGE:
            stream.scale, stream.shift = 2.0, 1

    return {"model": model, "optimizer": optimizer, "stream": stream}, train


class Counting(Dataset):
    def __init__(self):
        self.calls = 0

    def __getitem__(self, index):
        self.calls += 1
        return torch.full((4,), self.calls / 10)


class Reading(IterableDataset):
    def __init__(self):
        self.source = Counting()

    def __iter__(self):
        return (self.source[index] for index in range(5))


class FadingIn:
    def __init__(self):
        self.factor = 0.1
        self.shift = 0

    def __call__(self, rows):
        self.factor *= 1.2
        return torch.stack(rows) * self.factor


def counting_beside_a_stream(resumed=0):
    """A resume reads the epoch's batches again, which advances both counters again."""
    model, optimizer = base()
    collator = FadingIn()
    loader = ResumableLoader(DataLoader(Reading(), collate_fn=collator))
    batches = loader.cycle()

    def train(step):
        update(model, optimizer, next(batches) + collator.shift)
        if step == CHANGE:
            collator.shift = 1

    return {"model": model, "optimizer": optimizer, "loader": loader}, train


def forever(loader):
    while True:
        yield from loader


class Mixing(nn.Module):
    """Adds an item of an iterator, which it creates at once or in its first call."""

    def __init__(self, make, *, is_lazy):
        super().__init__()
        self.make = make
        self.items = None
        if not is_lazy:
            self.items = make()

    def forward(self, inputs):
        self.items = self.items or self.make()
        return inputs + next(self.items)


def mixing(make, *, is_lazy=False):
    def trainer(resumed=0):
        model, optimizer = base(Mixing(make, is_lazy=is_lazy))
        return {"model": model, "optimizer": optimizer}, lambda _: update(model, optimizer)

    return trainer


def mixing_a_saved_loader(resumed=0):
    loader = ResumableLoader(DataLoader(torch.arange(5.0)))
    entries, train = mixing(lambda: forever(loader))()
    return entries | {"loader": loader}, train


ITERATORS = {
    "a loader's": lambda: iter(DataLoader(torch.arange(9.0))),
    "a generator over a loader": lambda: forever(DataLoader(torch.arange(3.0))),
    "cycle": lambda: itertools.cycle([1, 2, 3]),
    "count": itertools.count,
    "map": lambda: map(float, range(9)),
}


def double(module, inputs, output):
    return 2 * output


def add_hook(model, _):
    model[0].register_forward_hook(double)


def mask_gradient(model, _):
    model[0].weight.register_hook(lambda gradient: gradient.tril())


def make_orthogonal(model, _):
    parametrize.register_parametrization(model[0], "weight", nn.Tanh())


def use_lambda(model, _):
    model[1].activation = lambda inputs: inputs.sin()


EXACT = {
    "a scheduler inside another": scheduled(lambda opt: Warmup(opt, lr_scheduler.CosineAnnealingLR(opt, 9))),
    "SequentialLR": scheduled(sequential),
    "LambdaLR": scheduled(lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)),
    "a reference to a group": held_group,
    "an inner optimizer": inner_optimizer,
    "an optimizer in a module": optimizer_in_a_module,
    "another optimizer in a dict": switching(dict),
    "another optimizer in an object": switching(SimpleNamespace),
    "an added layer": changing(add_head),
    "an added layer that the script adds again": changing(add_head, repeats=True),
    "a replaced parameter": growing(nn.ParameterDict),
    "a replaced parameter in a dict": growing(dict),
    "wider parameters": changing(widen),
    "a frozen layer": changing(lambda model, _: model[0].requires_grad_(False)),
    "attributes of a layer": changing(change_stateful, Stateful()),
    "pruning": changing(lambda model, _: prune.l1_unstructured(model[0], "weight", 0.5)),
    "lazy set-up": plain(LazySetup()),
    "a cached view": plain(Transposed(4, 4)),
    "parametrizations": plain(
        parametrizations.weight_norm(nn.Linear(4, 4)), parametrizations.spectral_norm(nn.Linear(4, 4))
    ),
    "spectral_norm": plain(nn.utils.spectral_norm(nn.Linear(4, 4))),
    "activation checkpointing": plain(checkpoint_wrapper(nn.Linear(4, 4))),
    "AveragedModel": averaged,
    "GradScaler": scaled,
    "an incomplete state dict": incomplete_state_dict,
    "an object that pickles its arguments": environment,
    "a dataset": loading(change_images),
    "a stream": streaming,
    "counters beside a stream": counting_beside_a_stream,
    "a list that is a dataset": loading(lambda _: None, lambda: Files(range(300))),
    "shards that are opened on first use": sharded,
    "the bookkeeping of a cache": loading(lambda data: setattr(data, "factor", 2), OpenShard, shuffle=False),
    "an iterator over a saved loader": mixing_a_saved_loader,
    "TorchScript": scripted,
    "a view of a buffer": plain(Window()),
    "a tensor with the shape of another's copy": beside_a_copy,
    "writes that leave no sign": plain(Bank()),
    "a hook that the script adds again": changing(add_hook, repeats=True),
    "a gradient hook that the script adds again": changing(mask_gradient, repeats=True),
    "a parametrization that the script adds again": changing(make_orthogonal, repeats=True),
    "a lambda that the script sets again": changing(use_lambda, Stateful(), repeats=True),
}

REFUSED = {
    r"model\.0 has other hooks \(double\)": changing(add_hook),
    r"model\.0\.weight has other hooks": changing(mask_gradient),
    r"model\.0 has become a ParametrizedLinear": changing(make_orthogonal),
    r"model\.1\.activation is now a lambda, which": changing(use_lambda, Stateful()),
    r"dataset\.transforms has other contents, with a lambda": loading(
        lambda data: data.transforms.append(lambda x: -x)
    ),
}
