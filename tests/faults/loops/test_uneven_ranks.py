"""Ranks that skip batches or updates, have no optimizer, or have epochs of different lengths.

Each script gets the bits of its original through faults and a stop, and every checkpoint has all ranks.
"""

# ruff: noqa: E501

import textwrap

import pytest

from ...mentions import Mentions
from ..loop_scripts import Script

pytestmark = pytest.mark.fault

SETUP = """
dist.init_process_group("gloo")
model = nn.Linear(3, 3)
optimizer = torch.optim.Adam(model.parameters(), 0.1)
torch.manual_seed(1 + RANK)
uneven = DataLoader(torch.randn(8 + 4 * RANK, 3), 2, shuffle=True)

def backward(batch):
    optimizer.zero_grad()
    model(batch).square().mean().backward()

def average(tensors):
    for tensor in tensors:
        dist.all_reduce(tensor.data.div_(2))

def all_have_a_batch(has_one):
    flag = torch.tensor(int(has_one))
    dist.all_reduce(flag, dist.ReduceOp.MIN)
    return bool(flag)
"""
DDP = "model = nn.parallel.DistributedDataParallel(model)\n"
STEPS = "for step, _ in perdure.steps(16, model=model, optimizer=optimizer):  # was: for step in range(1, 17):"
EPOCHS = "for epoch, loader in perdure.epochs(3, loader=uneven, model=model, optimizer=optimizer):  # was: for epoch, loader in enumerate([uneven] * 3):"

# In step 8, the script's own collective follows the skipped update.
LOCAL_SGD = f"""
{STEPS}
    fault(step)
    backward(torch.randn(2, 3))
    if (step, RANK) not in ((2, 1), (8, 0)):
        optimizer.step()
    if step % 4 == 0:
        average(model.parameters())
"""
OTHER_RATES = f"""
{STEPS}
    fault(step)
    loss = model(torch.randn(2, 3)).square().mean()
    loss.backward()
    average([loss])
    if step % 2 == RANK:
        optimizer.step()
        optimizer.zero_grad()
"""
STAGE_WITHOUT_PARAMETERS = f"""
if RANK == 0:
    optimizer = None
{STEPS}
    fault(step)
    batch = torch.randn(2, 3)
    if RANK == 0:
        dist.send(batch.tanh(), 1)
        continue
    dist.recv(batch, 0)
    model(batch).square().mean().backward()
    if step % 3 == 0:
        optimizer.step()
        optimizer.zero_grad()
"""
ACTOR_WITH_AN_UNUSED_OPTIMIZER = f"""
{STEPS}
    fault(step)
    experience = model(torch.randn(2, 3)).detach()
    dist.broadcast(experience, 0)
    if RANK == 1:
        backward(experience)
        optimizer.step()
    if step % 4 == 0:
        dist.broadcast(model.weight.data, 1)
"""
SKIPPED_UPDATE = f"""
{STEPS}
    fault(step)
    backward(torch.randn(2, 3))
    if (step, RANK) not in ((4, 1), (7, 0), (16, 1)) and step != 12:
        optimizer.step()
"""
SKIPPED_BATCHES = f"""
{STEPS}
    fault(step)
    if step in ((4, 9, 14), (2, 3, 7))[RANK]:
        continue
    backward(torch.randn(2, 3) * step)
    if isinstance(model, nn.Linear):
        average(weight.grad for weight in model.parameters())
    optimizer.step()
"""
FLAG_IN_A_GENERATOR = f"""
def common_batches(loader):
    batches = iter(loader)
    while True:
        batch = next(batches, None)
        if not all_have_a_batch(batch is not None):
            return
        yield batch

{EPOCHS}
    for index, batch in enumerate(common_batches(loader)):
        fault(6 * epoch + index + 1)
        backward(batch)
        optimizer.step()
"""
FLAG_IN_THE_BODY = f"""
{EPOCHS}
    for index, batch in enumerate(loader):
        if not all_have_a_batch(True):
            break
        fault(6 * epoch + index + 1)
        backward(batch)
        optimizer.step()
    else:
        all_have_a_batch(False)
"""
JOIN = f"""
{EPOCHS}
    with model.join():
        for index, batch in enumerate(loader):
            fault(6 * epoch + index + 2)
            backward(batch)
            optimizer.step()
"""
JOIN_AROUND_THE_LOOP = """
with model.join():
    for step, _ in perdure.steps(12 + 4 * RANK, model=model, optimizer=optimizer):  # was: for step in range(1, 13 + 4 * RANK):
        fault(step)
        backward(torch.randn(2, 3))
        optimizer.step()
"""
AVERAGE_AFTER_EACH_EPOCH = f"""
{EPOCHS}
    for index, batch in enumerate(loader):
        fault(6 * epoch + index + 1)
        backward(batch)
        optimizer.step()
    average(model.parameters())
"""


def script_of(launch, folder, source):
    return Script(launch, folder, f"{SETUP}{textwrap.dedent(source)}report(model)\n")


@pytest.mark.parametrize(
    ("source", "options"),
    [
        pytest.param(LOCAL_SGD, {}, id="local_sgd"),
        pytest.param(OTHER_RATES, {}, id="other_rates"),
        pytest.param(STAGE_WITHOUT_PARAMETERS, {}, id="stage_without_parameters"),
        pytest.param(ACTOR_WITH_AN_UNUSED_OPTIMIZER, {}, id="actor", marks=pytest.mark.release),
        pytest.param(DDP + SKIPPED_UPDATE, {}, id="skipped_update"),
        pytest.param(DDP + SKIPPED_BATCHES, {}, id="skipped_batches"),
        pytest.param(DDP + SKIPPED_BATCHES, {"rescue": "off"}, id="skipped_batches_without_rescues"),
        pytest.param(SKIPPED_BATCHES, {}, id="skipped_batches_without_ddp", marks=pytest.mark.release),
        pytest.param(DDP + FLAG_IN_A_GENERATOR, {}, id="flag_in_a_generator"),
        pytest.param(DDP + FLAG_IN_THE_BODY, {}, id="flag_in_the_body", marks=pytest.mark.release),
        pytest.param(DDP + JOIN, {}, id="join"),
        pytest.param(DDP + JOIN_AROUND_THE_LOOP, {}, id="join_around_the_loop"),
        pytest.param(AVERAGE_AFTER_EACH_EPOCH, {}, id="average_after_each_epoch"),
    ],
)
def test_uneven_ranks_get_their_bits_through_faults_and_a_stop(launch, tmp_path, source, options):
    script = script_of(launch, tmp_path, source)
    expected = script.run_original(2)
    faults = {"7": "raise", "15": "kill"}
    for exit_interval, results in ((10, {}), (1000, expected)):
        assert script.run_job(faults, nproc=2, exit_interval=exit_interval, **options) == results
        assert len(script.job.log("recovered")) == 1, script.job.output()
        assert script.job.log("checkpoint"), script.job.output()
        assert not script.job.log("save_passed"), script.job.output()
    script.assert_struck(faults)


def test_sampling_on_one_rank_between_two_updates_is_no_skipped_update(launch, tmp_path):
    source = f"""
    {DDP}
    {STEPS}
        model(torch.randn(2, 3)).square().mean().backward()
        if step % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
        if RANK == 0:
            with torch.no_grad():
                model(DATA)
    """
    script = script_of(launch, tmp_path, source)
    assert len(script.run_job({}, nproc=2, max_restarts=0)) == 2


OWN_OPTIMIZER = f"""
class Descent:
    def zero_grad(self):
        model.zero_grad()

    def step(self):
        for weight in model.parameters():
            weight.data.sub_(weight.grad, alpha=0.1)

optimizer = Descent()
{DDP}
{STEPS}
    fault(step)
    backward(torch.randn(2, 3))
    optimizer.step()
"""


def test_an_optimizer_of_another_class_gets_the_reason_and_a_remedy_that_works(launch, tmp_path):
    script = script_of(launch, tmp_path, OWN_OPTIMIZER)
    expected = script.run_job({}, nproc=2, save=tmp_path / "first", save_interval=100)
    assert script.job.log("at_risk")[-1]["text"] == Mentions("no torch.optim.Optimizer", "standby_interval = auto")
    assert script.run_job({"9": "kill"}, nproc=2, save_interval=100, standby_interval="auto") == expected
    assert script.job.log("recovered")[0]["resume_step"] >= 1


def saved_steps(folder):
    return sorted(int(path.name.removeprefix("iter_")) for path in (folder / "saves").glob("iter_*"))


def test_without_rescues_a_save_still_waits_for_the_update(launch, tmp_path):
    source = f"""
    {STEPS}
        model(torch.randn(2, 3)).square().mean().backward()
        if step % 4 == 0:
            average(weight.grad for weight in model.parameters())
            optimizer.step()
            optimizer.zero_grad()
    """
    script_of(launch, tmp_path, source).run_job({}, nproc=2, rescue="off", save_interval=6, async_save=False)
    assert saved_steps(tmp_path) == [8, 12, 16]


def test_without_rescues_a_skipped_batch_in_join_costs_no_checkpoint(launch, tmp_path):
    source = f"""
    {DDP}
    for epoch, loader in perdure.epochs(2, loader=DataLoader(DATA[:10]), model=model, optimizer=optimizer):
        with model.join():
            for index, batch in enumerate(loader):
                if (RANK, index) != (0, 4):
                    backward(batch)
                    optimizer.step()
    """
    script = script_of(launch, tmp_path, source)
    script.run_job({}, nproc=2, rescue="off", save_interval=3)
    assert not script.job.log("save_passed"), script.job.output()
    assert saved_steps(tmp_path) == [3, 6, 10, 12, 15, 18, 21]


def test_a_rank_that_never_trains_does_not_wait_for_one_that_has_stopped_voting(launch, tmp_path):
    """Rank 0 stops voting after step 3, and goes beyond step 6 only once rank 1 has reached its last step."""
    source = f"""
    {STEPS}
        if RANK == 0:
            backward(DATA)
            optimizer.step()
        if (RANK, step) == (1, 16):
            open("scored", "w").close()
        while (RANK, step) == (0, 6) and not os.path.exists("scored"):
            time.sleep(0.1)
    """
    assert len(script_of(launch, tmp_path, source).run_job({}, nproc=2, max_restarts=0, save_interval=100)) == 2


def test_a_rank_that_evaluates_for_long_moves_no_checkpoint(launch, tmp_path):
    """The evaluations are at a step's end, after a break, and before the next update."""
    source = """
    class Stream:
        def __iter__(self):
            return iter(DATA[:4])

    loop = perdure.epochs(3, loader=Stream(), model=model, optimizer=optimizer)
    for epoch, loader in loop:
        for index, batch in enumerate(loader):
            if (epoch, index) == (1, 2):
                break
            backward(batch)
            optimizer.step()
            if (loop.step, RANK) == (2, 0):
                with loop.evaluating():
                    time.sleep(4)
        if RANK == 0 and epoch < 2:
            time.sleep(4)
    """
    script_of(launch, tmp_path, source).run_job({}, nproc=2, save_interval=1, async_save=False)
    assert saved_steps(tmp_path) == list(range(1, 12))


def test_a_hang_from_uneven_data_gives_the_counts_and_a_remedy(launch, tmp_path):
    source = f"""
    {DDP}
    {EPOCHS}
        for batch in loader:
            backward(batch)
            optimizer.step()
        dist.barrier()
    """
    script = script_of(launch, tmp_path, source)
    script.run_job({}, nproc=2, code=90, max_restarts=0, soft_timeout=6, hard_timeout=30)
    for event in ("hang", "ended"):
        assert script.job.log(event)[0]["text"] == Mentions("4 on rank 0, 5 on rank 1", "model.join()")
    assert "--soft-timeout" not in script.job.output()


def test_a_hang_in_join_gives_the_counts_and_a_remedy(launch, tmp_path):
    source = f"""
    {DDP}
    group = dist.new_group()
    {EPOCHS}
        with model.join():
            for batch in loader:
                dist.barrier(group)
                backward(batch)
                optimizer.step()
    """
    script = script_of(launch, tmp_path, source)
    script.run_job({}, nproc=2, code=90, max_restarts=0, soft_timeout=6, hard_timeout=30)
    assert script.job.log("hang")[0]["text"] == Mentions("DDP's join", "4 on rank 0, 5 on rank 1", "all-reduced flag")


def test_a_job_that_can_save_neither_within_nor_after_an_epoch_says_so(launch, tmp_path):
    source = f"""
    {EPOCHS}
        for index, batch in zip(range(3), loader):
            backward(batch)
            if index == 1:
                optimizer.step()
    """
    script = script_of(launch, tmp_path, source)
    script.run_job({}, nproc=1)
    assert script.job.output().count("the epoch's end is not saved either") == 1


def test_a_hang_before_the_vote_names_the_collective_as_perdures(launch, tmp_path):
    source = f"""
    {DDP}
    {STEPS}
        backward(torch.randn(2, 3))
        if (step, RANK) == (3, 1):
            time.sleep(600)
        optimizer.step()
    """
    script = script_of(launch, tmp_path, source)
    script.run_job({}, nproc=2, code=90, max_restarts=0, soft_timeout=6, hard_timeout=30)
    assert script.job.log("hang")[0]["text"] == Mentions("rank 1", "never entered perdure's own")
