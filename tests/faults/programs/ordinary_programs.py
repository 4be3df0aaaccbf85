"""Small programs for two ranks, which cover the ways to train that torch's documentation teaches.

As a script, this trains the named programs without perdure. Modules that few programs need are imported by those,
because each program is a job of its own.
"""

import copy
import sys
from contextlib import nullcontext
from functools import partial

import torch
import torch.distributed as dist
from program_kit import STEPS, WIDTH, PlainLoops, average, batch, loss_of, network, program, run, update
from torch import nn, optim
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, post_localSGD_hook, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parametrizations, prune
from torch.optim import lr_scheduler, swa_utils
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler

DDP = "DDP"
SHARDING = "Sharding"
OPTIMIZERS = "Optimizers"
MODELS = "Models"
UNEVEN = "Ranks that differ"
REFUSED = "Refused"
CPU = torch.device("cpu")


def train(loops, model, optimizer=None, inputs=batch):
    """The usual loop, with a decaying learning rate."""
    optimizer = optimizer or optim.AdamW(model.parameters(), 0.01)
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer, scheduler=scheduler):
        update(model, optimizer, inputs(step))
        scheduler.step()
    return [model]


# ---- DDP --------------------------------------------------------------------------------------------------------


@program(DDP, "epochs with `DistributedSampler`, batch norm and dropout")
def ddp_epochs(loops):
    model = DistributedDataParallel(network(nn.BatchNorm1d(WIDTH), nn.Dropout()))
    optimizer = optim.SGD(model.parameters(), 0.1, momentum=0.9)
    samples = torch.randn(40, WIDTH)
    sampler = DistributedSampler(samples)
    loader = DataLoader(samples, 4, sampler=sampler)
    step = 0
    for epoch, batches in loops.epochs(3, loader=loader, model=model, optimizer=optimizer, step=step):
        sampler.set_epoch(epoch)
        for inputs in batches:
            step += 1
            update(model, optimizer, inputs + batch(step))
    return [model]


@program(DDP, "`static_graph`")
def static_graph(loops):
    return train(loops, DistributedDataParallel(network(), static_graph=True, gradient_as_bucket_view=True))


class RandomBranch(nn.ModuleList):
    def forward(self, inputs):
        return self[torch.randint(len(self), ()).item()](inputs)


@program(DDP, "unused parameters")
def unused_parameters(loops):
    branches = RandomBranch(network(seed=seed) for seed in range(3))
    return train(loops, DistributedDataParallel(branches, find_unused_parameters=True))


@program(DDP, "accumulation with `no_sync`")
def no_sync(loops):
    model = DistributedDataParallel(network())
    optimizer = optim.Adam(model.parameters())
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        with model.no_sync() if step % 3 else nullcontext():
            loss_of(model, batch(step)).backward()
        if step % 3 == 0:
            optimizer.step()
            optimizer.zero_grad()
    return [model]


@program(DDP, "fp16 compression")
def compression_hook(loops):
    model = DistributedDataParallel(network())
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return train(loops, model)


@program(DDP, "PowerSGD")
def power_sgd(loops):
    model = DistributedDataParallel(network())
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    optimizer = optim.SGD(model.parameters(), 0.1)
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer, state=state):
        update(model, optimizer, batch(step))
    return [model]


def words(step):
    return batch(step).abs().mul(10).long().clamp(max=29)


def text_classifier():
    return DistributedDataParallel(nn.Sequential(nn.EmbeddingBag(30, WIDTH, sparse=True), network()))


@program(DDP, "a sparse embedding with `SparseAdam`")
def sparse_adam(loops):
    model = text_classifier()
    embedding, head = model.module
    optimizers = [optim.SparseAdam(embedding.parameters()), optim.Adam(head.parameters())]
    for step, _ in loops.steps(STEPS, model=model, optimizers=optimizers):
        model.zero_grad()
        loss_of(model, words(step)).backward()
        for optimizer in optimizers:
            optimizer.step()
    return [model]


@program(DDP, "sparse momentum")
def sparse_momentum(loops):
    model = text_classifier()
    return train(loops, model, optim.SGD(model.parameters(), 0.1, momentum=0.9), words)


# ---- sharding ---------------------------------------------------------------------------------------------------


@program(SHARDING, "`ZeroRedundancyOptimizer`")
def zero(loops):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(network())
    return train(loops, model, ZeroRedundancyOptimizer(model.parameters(), optim.Adam, lr=0.01))


@program(SHARDING, "FSDP1")
def fsdp1(loops):
    model = fsdp.FullyShardedDataParallel(network(nn.BatchNorm1d(WIDTH)), device_id=CPU)
    optimizer = optim.AdamW(model.parameters())
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        update(model.train(), optimizer, batch(step))
        if step % 5 == 0:
            with torch.no_grad():  # leaves the parameters gathered at the checkpoint
                loss_of(model.eval(), batch(step))
    return [model]


def nested_fsdp1(**options):
    policy = ModuleWrapPolicy([nn.Linear])
    layers = network(nn.LayerNorm(WIDTH))
    return fsdp.FullyShardedDataParallel(layers, device_id=CPU, auto_wrap_policy=policy, **options)


@program(SHARDING, "FSDP1 with `use_orig_params`")
def fsdp1_original_parameters(loops):
    return train(loops, nested_fsdp1(use_orig_params=True))


@program(SHARDING, "FSDP1 with a sharded state dict")
def fsdp1_sharded_state_dict(loops):
    model = nested_fsdp1(device_mesh=init_device_mesh("cpu", (2,)))
    model.set_state_dict_type(model, fsdp.StateDictType.SHARDED_STATE_DICT)
    return train(loops, model)


@program(SHARDING, "FSDP2 with mixed precision")
def fsdp2(loops):
    model = network()
    mesh = init_device_mesh("cpu", (2,))
    for part in (model[0], model):
        fsdp.fully_shard(part, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    return train(loops, model)


@program(SHARDING, "tensor parallelism")
def tensor_parallel(loops):
    torch.manual_seed(0)
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    return train(loops, parallelize_module(network(), init_device_mesh("cpu", (2,)), plan))


def train_pipeline(loops, layers, optimizer):
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    schedule = Schedule1F1B(PipelineStage(layers, dist.get_rank(), 2, CPU), 2, loss_fn=nn.MSELoss())
    for step, _ in loops.steps(STEPS, model=layers, optimizer=optimizer):
        layers.zero_grad()
        if dist.get_rank() == 0:
            schedule.step(batch(step))
        else:
            schedule.step(target=batch(step))
        if optimizer is not None:
            optimizer.step()
    return [layers]


@program(SHARDING, "a pipeline")
def pipeline(loops):
    layers = network(seed=dist.get_rank())
    return train_pipeline(loops, layers, optim.Adam(layers.parameters()))


# ---- optimizers -------------------------------------------------------------------------------------------------


@program(OPTIMIZERS, "autocast with `GradScaler` and clipping")
def mixed_precision(loops):
    model = DistributedDataParallel(network())
    optimizer = optim.Adam(model.parameters())
    scaler = torch.GradScaler("cpu", init_scale=2.0**18, growth_interval=2)  # some steps overflow
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer, scaler=scaler):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            outputs = model(batch(step))
        scaler.scale((outputs.float() - 1).square().mean()).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
    return [model, torch.tensor(scaler.get_scale())]


@program(OPTIMIZERS, "LBFGS")
def lbfgs(loops):
    model = DistributedDataParallel(network())
    optimizer = optim.LBFGS(model.parameters(), 0.1, max_iter=2, history_size=3)

    def closure(inputs):
        optimizer.zero_grad()
        loss = loss_of(model, inputs)
        loss.backward()
        average([loss])
        return loss

    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        optimizer.step(partial(closure, batch(step)))
    return [model]


@program(OPTIMIZERS, "SWA and EMA")
def weight_averages(loops):
    model = DistributedDataParallel(network(nn.BatchNorm1d(WIDTH)))
    optimizer = optim.SGD(model.parameters(), 0.1)
    swa = swa_utils.AveragedModel(model.module)
    ema = swa_utils.AveragedModel(model.module, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    scheduler = swa_utils.SWALR(optimizer, 0.01)
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer, swa=swa, ema=ema, scheduler=scheduler):
        update(model, optimizer, batch(step))
        ema.update_parameters(model.module)
        if step > 3:
            swa.update_parameters(model.module)
            scheduler.step()
    swa_utils.update_bn([batch(0)], swa)
    return [model, swa, ema]


@program(OPTIMIZERS, "combined schedulers")
def schedulers(loops):
    model = DistributedDataParallel(network())
    optimizer = optim.RMSprop(model.parameters())
    warm_up = lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 3)
    sequence = lr_scheduler.SequentialLR(optimizer, [warm_up, lr_scheduler.CosineAnnealingLR(optimizer, 20)], [3])
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=2, threshold=0.9)
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer, schedulers=(sequence, plateau)):
        loss = update(model, optimizer, batch(step))
        average([loss])
        sequence.step()
        plateau.step(loss)
    return [model]


@program(OPTIMIZERS, "`PostLocalSGDOptimizer`")
def post_local_sgd(loops):
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    model = DistributedDataParallel(network())
    subgroup, _ = dist.new_subgroups(1)
    state = post_localSGD_hook.PostLocalSGDState(None, subgroup, start_localSGD_iter=5)
    model.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
    local = optim.SGD(model.parameters(), 0.1, momentum=0.9)
    return train(loops, model, PostLocalSGDOptimizer(local, PeriodicModelAverager(period=3, warmup_steps=5)))


class Lookahead(optim.Optimizer):
    """Like many published wrappers, this skips `Optimizer.__init__`, and its state dict lacks its own state."""

    def __init__(self, inner):
        self.inner = inner
        self.param_groups = inner.param_groups
        self.slow = {weight: weight.detach().clone() for weight in inner.param_groups[0]["params"]}
        self.updates = 0

    def step(self):
        self.inner.step()
        self.updates += 1
        if self.updates % 3 == 0:
            for weight, slow in self.slow.items():
                weight.data.copy_(slow.lerp_(weight.data, 0.5))

    def zero_grad(self):
        self.inner.zero_grad()

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)


@program(OPTIMIZERS, "a Lookahead wrapper")
def lookahead(loops):
    model = DistributedDataParallel(network())
    return train(loops, model, Lookahead(optim.Adam(model.parameters())))


class SharpnessAware(optim.Optimizer):
    """This wrapper has a state of its own, and its state dict lacks that of the inner optimizer."""

    def __init__(self, weights):
        super().__init__(weights, {"lr": 0.1})
        self.inner = optim.SGD(self.param_groups, momentum=0.9)
        self.param_groups = self.inner.param_groups

    def ascend(self):
        for weight in self.param_groups[0]["params"]:
            self.state[weight]["origin"] = weight.detach().clone()
            weight.detach().add_(weight.grad, alpha=0.05)

    def descend(self):
        for weight in self.param_groups[0]["params"]:
            weight.data = self.state[weight]["origin"]
        self.inner.step()


@program(OPTIMIZERS, "a SAM wrapper")
def sharpness_aware(loops):
    model = DistributedDataParallel(network())
    optimizer = SharpnessAware(model.parameters())
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        for move in (optimizer.ascend, optimizer.descend):
            optimizer.zero_grad()
            loss_of(model, batch(step)).backward()
            move()
    return [model]


@program(OPTIMIZERS, "a dict of optimizers that step in the backward pass")
def optimizers_in_backward(loops):
    model = network()
    optimizers = {weight: optim.Adam([weight]) for weight in model.parameters()}

    def apply_gradient(weight):
        average([weight.grad])
        optimizers[weight].step()
        optimizers[weight].zero_grad()

    for weight in optimizers:
        weight.register_post_accumulate_grad_hook(apply_gradient)
    for step, _ in loops.steps(STEPS, model=model, optimizers=optimizers):
        loss_of(model, batch(step)).backward()
    return [model]


@program(OPTIMIZERS, "unfreezing with `add_param_group`")
def unfreezing(loops):
    model = network()
    model[0].requires_grad_(False)
    optimizer = optim.Adam(model[2].parameters())
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        if step == 3:
            model[0].requires_grad_(True)
            optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.01})
        update(model, optimizer, batch(step))
        average(model.parameters())
    return [model]


@program(OPTIMIZERS, "`torch.func` with manual updates")
def functional(loops):
    model = network()
    weights = {name: weight.detach().clone() for name, weight in model.named_parameters()}

    def sample_loss(weights, sample):
        return loss_of(partial(torch.func.functional_call, model, weights), sample)

    per_sample = torch.func.vmap(torch.func.grad(sample_loss), in_dims=(None, 0))
    for step, _ in loops.steps(STEPS, weights=weights):
        gradients = per_sample(weights, batch(step))
        weights = {name: weight - 0.1 * gradients[name].mean(0) for name, weight in weights.items()}
        average(weights.values())
    return weights.values()


# ---- models -----------------------------------------------------------------------------------------------------


@program(MODELS, "pruning")
def pruning(loops):
    layers = network()
    prune.l1_unstructured(layers[0], "weight", 0.1)
    model = DistributedDataParallel(layers)
    optimizer = optim.Adam(model.parameters())
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        update(model, optimizer, batch(step))
        if step % 5 == 0:
            prune.l1_unstructured(layers[0], "weight", 0.2)
    prune.remove(layers[0], "weight")
    return [model]


@program(MODELS, "parametrizations")
def parametrized(loops):
    layers = network(nn.Linear(WIDTH, WIDTH))
    parametrizations.spectral_norm(layers[0])
    parametrizations.weight_norm(layers[2])
    parametrizations.orthogonal(layers[3])
    return train(loops, DistributedDataParallel(layers))


@program(MODELS, "lazy modules")
def lazy_modules(loops):
    return train(loops, network(nn.LazyLinear(4), nn.LazyBatchNorm1d()))


class Recomputed(nn.Sequential):
    def forward(self, inputs):
        return checkpoint(super().forward, inputs, use_reentrant=False)


@program(MODELS, "activation checkpointing")
def activation_checkpointing(loops):
    return train(loops, DistributedDataParallel(Recomputed(network(nn.Dropout()))))


@program(MODELS, "`torch.compile` with `aot_eager`")
def compiled(loops):
    return train(loops, torch.compile(DistributedDataParallel(network()), backend="aot_eager"))


@program(MODELS, "quantization-aware training")
def quantization_aware(loops):
    from torch.ao import quantization

    layers = network()
    layers.qconfig = quantization.get_default_qat_qconfig("x86")
    return train(loops, quantization.prepare_qat(layers))


class GraphConvolution(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("edges", torch.rand(4, 4).round().to_sparse())

    def forward(self, nodes):
        return torch.sparse.mm(self.edges, nodes)


@program(MODELS, "a sparse buffer")
def sparse_buffer(loops):
    return train(loops, network(GraphConvolution()))


@program(MODELS, "an LSTM that carries its hidden state")
def recurrent(loops):
    model = DistributedDataParallel(nn.LSTM(WIDTH, WIDTH))
    optimizer = optim.Adagrad(model.parameters())
    hidden = (torch.zeros(1, WIDTH), torch.zeros(1, WIDTH))
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer, hidden=hidden):
        optimizer.zero_grad()
        outputs, hidden = model(batch(step), tuple(part.detach() for part in hidden))
        outputs.square().mean().backward()
        optimizer.step()
    return [model]


@program(MODELS, "a GAN")
def gan(loops):
    generator = DistributedDataParallel(network())
    critic = DistributedDataParallel(network(seed=1))
    optimizers = {"generator": optim.Adam(generator.parameters()), "critic": optim.Adam(critic.parameters())}
    for step, _ in loops.steps(STEPS, generator=generator, critic=critic, optimizers=optimizers):
        fakes = generator(torch.randn(4, WIDTH))
        critic.zero_grad()
        loss_of(critic, torch.rand(4, WIDTH)).backward()
        critic(fakes.detach()).square().mean().backward()
        optimizers["critic"].step()
        update(critic, optimizers["generator"], fakes + batch(step))
    return [generator, critic]


@program(MODELS, "a target network with a replay buffer")
def target_network(loops):
    model = DistributedDataParallel(network())
    target = copy.deepcopy(model.module).requires_grad_(False)
    optimizer = optim.AdamW(model.parameters(), amsgrad=True)
    memory = []
    for step, _ in loops.steps(STEPS, model=model, target=target, optimizer=optimizer, memory=memory):
        memory.append(batch(step))
        if len(memory) < 3:
            continue
        update(model, optimizer, target(memory[torch.randint(len(memory), ())]))
        if step % 3 == 0:
            target.load_state_dict(model.module.state_dict())
    return [model, target]


# ---- ranks that differ ------------------------------------------------------------------------------------------


@program(UNEVEN, "local SGD in which one rank skips updates")
def uneven_updates(loops):
    model = network()
    optimizer = optim.SGD(model.parameters(), 0.1, momentum=0.9)
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        optimizer.zero_grad()
        loss_of(model, batch(step)).backward()
        if dist.get_rank() == 0 or step not in (3, 10):
            optimizer.step()
        if step % 2 == 0:
            average(model.parameters())
    return [model]


@program(UNEVEN, "updates at different rates")
def uneven_rates(loops):
    model = network()
    optimizer = optim.Adam(model.parameters())
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        loss = loss_of(model, batch(step))
        loss.backward()
        average([loss])
        if step % (1 + dist.get_rank()) == 0:
            optimizer.step()
            optimizer.zero_grad()
    return [model]


@program(UNEVEN, "distillation from a rank without an optimizer")
def uneven_distillation(loops):
    is_teacher = dist.get_rank() == 0
    model = network(seed=dist.get_rank()).requires_grad_(not is_teacher)
    optimizer = None if is_teacher else optim.Adam(model.parameters())
    torch.manual_seed(0)
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        outputs = model(batch(step))
        targets = outputs.detach().clone()
        dist.broadcast(targets, 0)
        if not is_teacher:
            optimizer.zero_grad()
            nn.functional.mse_loss(outputs, targets).backward()
            optimizer.step()
    return [model]


@program(UNEVEN, "a pipeline stage without parameters")
def uneven_stages(loops):
    if dist.get_rank() == 1:
        return train_pipeline(loops, nn.Tanh(), None)
    layers = network()
    return train_pipeline(loops, layers, optim.Adam(layers.parameters()))


def uneven_loader():
    return DataLoader(torch.randn(24 - 4 * dist.get_rank(), WIDTH), 4)


@program(UNEVEN, "uneven data with `join`")
def uneven_join(loops):
    model = DistributedDataParallel(network())
    optimizer = optim.Adam(model.parameters())
    step = 0
    for _, batches in loops.epochs(3, loader=uneven_loader(), model=model, optimizer=optimizer, step=step):
        with model.join():
            for inputs in batches:
                step += 1
                update(model, optimizer, inputs + batch(step))
    return [model]


@program(UNEVEN, "uneven data with an all-reduced flag")
def uneven_flag(loops):
    model = DistributedDataParallel(network())
    optimizer = optim.Adam(model.parameters())
    step = 0
    for _, batches in loops.epochs(3, loader=uneven_loader(), model=model, optimizer=optimizer, step=step):
        for inputs in batches:
            exhausted = torch.zeros(1)
            dist.all_reduce(exhausted)
            if exhausted:
                break
            step += 1
            update(model, optimizer, inputs + batch(step))
        else:
            dist.all_reduce(torch.ones(1))
    return [model]


# ---- refused ----------------------------------------------------------------------------------------------------


@program(REFUSED, "Replacing the passed optimizer during the training", refusal="replace")
def replaced_optimizer(loops):
    model = DistributedDataParallel(network())
    optimizer = optim.Adam(model.parameters())
    for step, _ in loops.steps(STEPS, model=model, optimizer=optimizer):
        if step == 3:
            optimizer = optim.SGD(model.parameters(), 0.1, momentum=0.9)
        update(model, optimizer, batch(step))
    return [model]


@program(REFUSED, "A buffer in a compressed sparse layout, such as CSR", refusal="to_sparse_coo")
def compressed_buffer(loops):
    layer = GraphConvolution()
    layer.edges = layer.edges.to_sparse_csr()
    return train(loops, network(layer))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for name in sys.argv[1:]:
        run(name, PlainLoops)
    dist.barrier()
    dist.destroy_process_group()
