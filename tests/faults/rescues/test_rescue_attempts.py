"""A rescue keeps its step whatever has happened to an earlier write. tests/controller/core/saves has the variants."""

import pytest

pytestmark = pytest.mark.fault

TRAINER = """
import errno, hashlib, signal, torch, torch.distributed as dist
from perdure.checkpoint_io.saving import precautions, saver, streaming, writer_client
from perdure.checkpoint_io.storage.directory import DirectoryStorage
from perdure.tests.steady import stretch_limits

stretch_limits()
precautions.pays = lambda stakes: False

def encode(order, encode=writer_client.encode):
    if isinstance(order, writer_client.WriteSave) and (order.save.round, order.save.step, order.rank) == (0, 4, 0):
        os.kill(os.getpid(), signal.SIGKILL)  # the shard is announced, and never reaches the writer
    return encode(order)

def stage(self, request, flat, stage=saver.Saver._stage):
    if (request.save.round, request.context.rank) == (1, 1):
        raise saver.Unavailable("a test")
    return stage(self, request, flat)

def is_read_only(directory):
    return READ_ONLY and os.path.join("local", "n0") in str(directory)

def write_shard(directory, *arguments, write_shard=streaming.write_shard, **options):
    if is_read_only(directory):
        raise OSError(errno.EROFS, "Read-only file system")
    return write_shard(directory, *arguments, **options)

READ_ONLY = False
writer_client.encode, saver.Saver._stage, streaming.write_shard = encode, stage, write_shard
DirectoryStorage.check_space = lambda self, needed: "read-only" if is_read_only(self.real_path()) else ""

def build():
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(WIDTH, WIDTH))
    return model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

def learn(model, optimizer, step):
    optimizer.zero_grad()
    model(torch.full((WIDTH,), (step + dist.get_rank()) / WIDTH)).square().mean().backward()
    optimizer.step()

def digest(model):
    return hashlib.sha1(model.module.weight.detach().numpy().tobytes()).hexdigest()

@perdure.resilient
def train(round):
    global READ_ONLY
    dist.init_process_group("gloo")
    model, optimizer = build()
    loop = round.steps(11, model=model, optimizer=optimizer)
    emit("resumed", round, step=loop.step)
    for step, _ in loop:
        if (round.index, step) in ((1, 9), (2, 11)):
            dist.barrier()
            if round.rank == 1:
                READ_ONLY = round.index == 2
                raise ValueError(f"planned for round {round.index}")
        learn(model, optimizer, step)
    reference = build()
    for step in range(1, 12):
        learn(*reference, step)
    emit("finished", round, is_same=digest(model) == digest(reference[0]))

train()
"""


@pytest.mark.parametrize(
    "width", [pytest.param(160, id="streamed"), pytest.param(1100, id="staged", marks=pytest.mark.release)]
)
def test_no_step_is_lost_to_a_hand_over_a_skipped_checkpoint_or_a_read_only_disk(launch, tmp_path, width):
    local = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 4}
    job = launch(f"WIDTH = {width}\n{TRAINER}", nproc=2, save=tmp_path / "save", save_interval=10**5, **local)
    assert job.wait_end() == 0, job.output()
    assert [each.more["step"] for each in job.events("resumed", rank=0)] == [0, 4, 8, 10], job.output()
    assert [each.more["is_same"] for each in job.events("finished")] == [True, True]
    assert [each["tiers"] for each in job.log("rescue") if each["step"] == 10] == [["local"], ["durable"]]
