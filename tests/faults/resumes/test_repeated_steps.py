"""Real jobs compare the steps that a resume repeats, and so find the state that no checkpoint holds."""

import pytest

from ..loop_scripts import Script

pytestmark = pytest.mark.fault

HIDDEN_STATE = """
import ctypes, queue
from perdure.tests.steady import stretch_wait_for_records

stretch_wait_for_records()

def closure(value, change):
    def advance():
        nonlocal value
        value = change(value)
        return value
    return advance

def scaling(factor):
    return lambda module, inputs, output: output * factor

class Samples:
    def __len__(self):
        return 30

    def __getitem__(self, index):
        return DATA[index % 20].numpy() + (index >= 18) * noise.random(), time.time()

noise = random.Random(0)
count = closure(1, lambda value: value + 1)
decay = closure(1.0, lambda value: value * 0.9999)
model = nn.Linear(3, 1)
model.recent = queue.Queue()
head = nn.Identity()
hook = head.register_forward_hook(scaling(1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
kinds = [
    lambda output: output,
    lambda output: output / count(),
    lambda output: output + ctypes.CDLL(None).rand() / 2**31,
    lambda output: output * decay(),
    lambda output: output / model.recent.qsize(),
    head,
    lambda output: output,  # the worker's generator
]
loader = DataLoader(Samples(), None, num_workers=1, collate_fn=tuple, multiprocessing_context="fork")
for step, (inputs, _) in perdure.steps(21, model=model, optimizer=optimizer, loader=loader):
    model.recent.put(step)
    if step == 16:
        hook.remove()
        head.register_forward_hook(scaling(0.5))
    optimizer.zero_grad()
    (kinds[(step - 1) // 3](model(torch.tensor(inputs))) - torch.rand(())).square().sum().backward()
    fault(step)
    optimizer.step()
"""

HAND_WRITTEN = """
from perdure.tests.steady import stretch_wait_for_records

stretch_wait_for_records()

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    state = {"model": model, "optimizer": optimizer}
    for step in range((round.checkpointer.restore(state) or 0) + 1, 13):
        optimizer.zero_grad()
        model(DATA[step + round.rank] + (step > 8) * torch.rand(3)).square().sum().backward()
        fault(step)
        optimizer.step()
        if step % 4 == 0:
            round.checkpointer.save(step, state).wait(60)
        round.ping(step)

train()
"""


def checks_of(job):
    return [(line["resumed_step"], line["result"], line["comparison"]) for line in job.log("resume_check")]


@pytest.mark.not_exact
def test_each_kind_of_hidden_state_makes_its_rescue_not_exact(launch, tmp_path):
    script = Script(launch, tmp_path, HIDDEN_STATE)
    script.run_job({str(step): "raise" for step in range(3, 22, 3)}, save_interval=100)
    assert checks_of(script.job) == [
        (2, "verified", "same_loss"),
        *((step, "not_exact", "other_loss") for step in (5, 8, 11, 14, 17)),
        (20, "not_exact", "other_batch"),
    ]


@pytest.mark.not_exact
def test_the_unsaved_generator_of_a_hand_written_loop_counts_once_the_loss_depends_on_it(launch, tmp_path):
    script = Script(launch, tmp_path, HAND_WRITTEN)
    local_tier = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 4}
    script.run_job({"7": "kill", "11": "raise"}, nproc=2, save=None, save_interval=None, **local_tier)
    assert checks_of(script.job) == [(4, "verified", "same_loss"), (8, "not_exact", "other_random")]
