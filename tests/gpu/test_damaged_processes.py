"""A round must not leave a process with a library halfway through an operation, or with the round's GPU memory."""

import pytest

from ..mentions import Mentions
from .recoveries import blamed, replaced

pytestmark = pytest.mark.fault

HEAD = """
import os, sys, time
import torch, torch.distributed as dist
from torch.distributed import destroy_process_group
import perdure
from trainer_kit import emit, meet, set_flag, wait_flag

def begin(round):
    emit("entered", round, allocated=torch.cuda.memory_allocated(own_gpu()))
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    assert exchange(round) == 1 - round.rank
    round.ping(round.index + 1)

def exchange(round, kind=list):
    mine = torch.full((4,), float(round.rank), device="cuda")
    theirs = torch.full((4,), -1.0, device="cuda")
    peer = 1 - round.rank
    operations = kind([dist.P2POp(dist.isend, mine, peer), dist.P2POp(dist.irecv, theirs, peer)])
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    return theirs[0].item()

def let_peer_fail(round):
    '''Return once the interrupt is pending and has been deferred, or raise it.'''
    set_flag(f"ready-{round.index}")
    call = round._call
    while not call.waits_since:
        time.sleep(0.001)

def fail_when_peer_is_ready(round):
    wait_flag(f"ready-{round.index}")
    raise ValueError(f"planned for round {round.index}")
"""

BACKENDS = pytest.mark.parametrize("env", [{}, {"TORCH_DIST_USE_NCCL2": "1"}], ids=["nccl", "nccl2"])


def finish(job):
    assert job.wait_end() == 0, job.output()
    return job


@BACKENDS
@pytest.mark.usefixtures("older_torch")
def test_an_open_nccl_group_never_reaches_the_next_round(launch_on_gpus, env):
    """Rank 1 is interrupted in a batch, then fails in one, and then autograd's thread is left in one."""
    source = """
        def in_batch(action):
            class Operations(list):
                def __iter__(self):
                    if sys._getframe(1).f_code.co_name == "batch_isend_irecv":
                        action()
                    return super().__iter__()
            return Operations

        def raise_error():
            raise ValueError("in a batch")

        @perdure.resilient
        def train(round):
            begin(round)
            if round.index == 0 and round.rank == 0:
                fail_when_peer_is_ready(round)
            if round.index == 0:
                exchange(round, in_batch(lambda: let_peer_fail(round)))
            if round.index == 1 and round.rank == 1:
                exchange(round, in_batch(raise_error))
            if round.index == 2 and round.rank == 0:
                raise ValueError("a recovery that works")
            if round.index == 3 and round.rank == 1:
                weight = torch.ones(1, device="cuda", requires_grad=True)
                weight.register_hook(lambda gradient: exchange(round, in_batch(raise_error)))
                weight.sum().backward()
            if round.index < 4:
                wait_flag("never", round)
        train()
    """
    job = finish(launch_on_gpus(source, head=HEAD, env=env))
    assert blamed(job) == [0, 1, 0, 1]
    assert all(0 not in ranks for ranks in replaced(job))
    if not env:  # ProcessGroupNCCL2 opens NCCL's group only at the end of the batch
        assert replaced(job)[1:] == [[1], [], [1]]
        assert job.output().count("failed the check that it can still compute and communicate") >= 2


def test_cudas_initialization_is_not_interrupted_and_a_broken_one_is_found(launch_on_gpus):
    source = """
        def fail_always():
            raise RuntimeError("cannot be repeated")

        @perdure.resilient
        def train(round):
            if round.index < 2:
                emit("entered", round)
            if round.index == 0 and round.rank == 0:
                fail_when_peer_is_ready(round)
            if round.index == 0:
                torch.cuda._lazy_call(lambda: let_peer_fail(round) or emit("initialized", round))
                torch.cuda.init()
            if round.index == 1 and round.rank == 1:
                set_flag("entered")
            if round.index == 1 and round.rank == 0:
                wait_flag("entered")
                torch.cuda._lazy_call(fail_always)
                torch.cuda.init()
            if round.index < 2:
                wait_flag("never", round)
            begin(round)
        train()
    """
    job = finish(launch_on_gpus(source, head=HEAD))
    assert len(job.events("initialized")) == 1
    assert blamed(job) == [0, 0]
    assert replaced(job) == [[], [0]]


@BACKENDS
def test_destroying_the_group_in_finally_costs_neither_processes_nor_steps(launch_on_gpus, gpus, tmp_path, env):
    """The healthy rank has a collective queued in round 0, and the failing rank has one in round 1.

    On the stub, a further round follows. After its rescue, the healthy rank's check computes a wrong value.
    """
    source = """
        from torch.distributed.fsdp import fully_shard

        faults = [(0, 3), (1, 6)]
        if "STUBCUDA_DIR" in os.environ:
            faults.append((2, 8))
        last_round = None

        def miscompute():
            if last_round == (2, 0) and (2, 8) in faults:
                from stubcuda import machine
                machine.miscomputes(os.getpid())

        @perdure.resilient(finalize=[miscompute])
        def train(round):
            global last_round
            last_round = (round.index, round.rank)
            emit("entered", round, resume=round.resume and round.resume.step)
            torch.cuda.set_device(own_gpu())
            dist.init_process_group("nccl")
            try:
                torch.manual_seed(0)
                model = fully_shard(torch.nn.Linear(8, 8))
                optimizer = torch.optim.AdamW(model.parameters())
                for step, _ in round.steps(8, model=model, optimizer=optimizer):
                    if (round.index, step) in faults:
                        if round.rank == round.index % 2:
                            dist.all_reduce(torch.ones(1, device="cuda"), async_op=True)
                            set_flag(f"ready-{round.index}")
                        if round.rank == 1:
                            meet(round)
                            fail_when_peer_is_ready(round)
                        meet(round)
                        wait_flag("never")
                    optimizer.zero_grad()
                    model(torch.ones(4, 8, device="cuda")).sum().backward()
                    optimizer.step()
                if round.index == len(faults) and round.rank == 1:
                    fail_when_peer_is_ready(round)
                dist.all_reduce(torch.ones(1, device="cuda"))
                set_flag(f"ready-{round.index}")
            finally:
                destroy_process_group()
        train()
    """
    job = finish(launch_on_gpus(source, head=HEAD, env=env, save=tmp_path / "saved", save_interval=100))
    resumes = [job.rounds()[index][0].more["resume"] for index in (1, 2, 3)]
    assert resumes[:2] == [2, 5]
    if not gpus.is_simulated:
        assert blamed(job) == [1, 1, 1]
        assert replaced(job) == [[], [], []]
        return
    assert blamed(job) == [1, 1, 1, 1]
    assert "health check failed: a sum on GPU 0 is" in job.output()
    assert replaced(job) == [[], [], [0], []]
    assert job.output() == Mentions("step 7 is not saved", "rank 0", "health check")
    assert resumes[2] == 5


def test_a_trainer_that_handles_its_error_may_create_the_group_again(launch_on_gpus):
    source = """
        from perdure.worker_runtime.collectives.backends import POSTPONED

        @perdure.resilient
        def train(round):
            begin(round)
            try:
                raise torch.OutOfMemoryError("try a smaller batch")
            except torch.OutOfMemoryError:
                destroy_process_group()
            assert len(POSTPONED) == 1
            dist.init_process_group("nccl", f"file://{os.getcwd()}/store", rank=round.rank, world_size=2)
            assert not POSTPONED
            assert exchange(round) == 1 - round.rank
            destroy_process_group()
        train()
    """
    job = finish(launch_on_gpus(source, head=HEAD))
    assert blamed(job) == []


@pytest.mark.usefixtures("each_allocator")
def test_memory_comes_back_or_the_process_is_replaced(launch_on_gpus):
    """Rank 0 leaves memory that perdure can free. Rank 1 has a cache, and from round 2 on a leak."""
    source = """
        from torch.distributed import _functional_collectives as functional
        kept = []

        def store_error(tensor):
            try:
                raise ImportError("an optional package")
            except ImportError as error:
                kept.append(error)

        @perdure.resilient
        def train(round):
            begin(round)
            unit = torch.cuda.get_device_properties(own_gpu()).total_memory // 100
            if round.rank == 1 and round.index in (0, 2):
                kept.append(torch.empty(unit, dtype=torch.uint8, device="cuda"))
            if round.index < 3 and round.rank == 1:
                fail_when_peer_is_ready(round)
            if round.index < 3:
                with torch.cuda.stream(torch.cuda.Stream()):
                    cycle = [torch.ones(8, 8, device="cuda") @ torch.ones(8, 8, device="cuda")]
                cycle.append(cycle)
                store_error(torch.ones(4, device="cuda"))
                functional.all_gather_tensor(torch.ones(1 << 20, device="cuda"), 0, dist.group.WORLD)
                set_flag(f"ready-{round.index}")
                wait_flag("never")
        train()
    """
    # A synchronous collective connects the ranks, so that the functional one does not block the host.
    head = HEAD.replace("    round.ping(", "    dist.all_reduce(torch.ones(1, device=device))\n    round.ping(")
    job = finish(launch_on_gpus(source, head=head))
    assert blamed(job) == [1, 1, 1]
    assert replaced(job) == [[], [], [1]]
    assert [each.more["allocated"] for each in job.events("entered", rank=0)] == [0, 0, 0, 0]
    assert "of GPU memory from earlier rounds, and that has grown from" in job.output()


@pytest.mark.stub  # a real GPU would need a model of tens of GB
def test_memory_that_the_next_round_may_reuse_never_ends_a_job(launch_on_gpus):
    """Rank 0 moves a model from outside, and rank 1 caches a tensor. Each fills most of the GPU.

    No new process could take over, because it would lack the result of `prepare`.
    """
    source = """
        teacher = torch.nn.Embedding(150 << 10, 1 << 10, _weight=torch.empty(150 << 10, 1 << 10))
        cache = {}

        @perdure.resilient
        def prepare(round):
            emit("entered", round)

        @perdure.resilient
        def evaluate(round):
            begin(round)
            if round.rank == 0:
                teacher.cuda()
            elif not cache:
                cache["data"] = torch.empty(600 << 20, dtype=torch.uint8, device="cuda")
            meet(round)
            if round.index == 1 and round.rank == 1:
                raise ValueError("planned")
            if round.index == 1:
                wait_flag("never")

        prepare()
        with torch.inference_mode():
            evaluate()
    """
    job = finish(launch_on_gpus(source, head=HEAD))
    assert replaced(job) == [[], []]
    assert [line["rank"] for line in job.log() if "the process is kept" in line["text"]] == [1]


@pytest.mark.usefixtures("older_torch")  # ProcessGroupNCCL2 itself crashes with such an allocator
def test_a_job_with_a_pluggable_allocator_recovers(launch_on_gpus):
    source = """
        import ctypes
        runtime = ctypes.CDLL(None if "STUBCUDA_DIR" in os.environ else f"libcudart.so.{torch.version.cuda[:2]}")

        @ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_void_p)
        def allocate(size, device, stream):
            address = ctypes.c_void_p()
            runtime.cudaMalloc(ctypes.byref(address), ctypes.c_size_t(size))
            return address.value

        addresses = [ctypes.cast(each, ctypes.c_void_p).value for each in (allocate, ctypes.CDLL(None).getpid)]
        torch._C._cuda_changeCurrentAllocator(torch._C._cuda_customAllocator(*addresses))  # it never frees
        torch.cuda.init()

        @perdure.resilient
        def train(round):
            emit("entered", round)
            dist.init_process_group("nccl")
            values = torch.ones(4, device="cuda")
            dist.all_reduce(values)
            assert values.sum().item() == 4
            if round.index == 0:
                raise ValueError("planned")
        train()
    """
    assert replaced(finish(launch_on_gpus(source, head=HEAD, nproc=1))) == [[]]


@BACKENDS
@pytest.mark.gpus(3)
def test_a_hot_spare_runs_its_first_barrier_on_its_own_gpu(launch_on_gpus, env):
    source = """
        @perdure.resilient
        def train(round):
            emit("entered", round, gpu=round.local_rank)
            torch.cuda.set_device(own_gpu())
            dist.init_process_group("nccl")
            dist.barrier()
            values = torch.ones(1, device="cuda")
            dist.all_reduce(values)
            assert values.item() == 2
            meet(round)
            if round.index == 0 and round.rank == 0:
                os.kill(os.getpid(), 9)
            if round.index == 0:
                wait_flag("never")
        train()
    """
    job = finish(launch_on_gpus(source, head=HEAD, env=env, nproc=3, active_world_size=2, respawn=False))
    assert job.rounds()[1][0].more["gpu"] == 2


def test_a_module_that_is_imported_in_a_round_does_not_keep_its_group(launch_on_gpus):
    source = """
        import importlib

        @perdure.resilient
        def train(round):
            begin(round)
            functional = importlib.import_module("torch.distributed.nn.functional")
            if round.index == 0:
                importlib.reload(functional)  # as its first import would do, if this process had not imported it before
            assert functional.all_reduce(torch.ones(1, device="cuda")).item() == 2
            meet(round)
            if round.index == 0 and round.rank == 1:
                raise ValueError("planned")
            if round.index == 0:
                wait_flag("never")
        train()
    """
    job = finish(launch_on_gpus(source, head=HEAD))
    assert blamed(job) == [1]
