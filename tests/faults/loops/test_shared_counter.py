"""A script in the shape of I-JEPA, whose collator seeds its masks with a count in shared memory."""

TRAINER = """
import multiprocessing, os, signal, torch

multiprocessing.set_start_method("fork")

class Masks:
    def __init__(self):
        self.count = multiprocessing.Value("i", -1)

    def __call__(self, samples):
        with self.count.get_lock():
            self.count.value += 1
            generator = torch.Generator().manual_seed(self.count.value)
        return samples, torch.rand(2, generator=generator).tolist()

def fit(epochs, reach):
    torch.manual_seed(1)
    masks = Masks()
    loader = torch.utils.data.DataLoader(range(12), 2, shuffle=True, collate_fn=masks, num_workers=1)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    counts = {"steps": 0}
    for _, batches in epochs(4, loader=loader, model=model, optimizer=optimizer, masks=masks, counts=counts):
        for samples, mask in batches:
            reach(counts["steps"] + 1)
            optimizer.zero_grad()
            model(torch.tensor(samples) * torch.tensor(mask)).square().sum().backward()
            optimizer.step()
            counts["steps"] += 1
    return model.weight.tolist(), masks.count.value

def disturb(step):
    if step == 4 and not has_flag("raised"):
        set_flag("raised")
        raise RuntimeError("a passing fault")
    if step == 10 and not has_flag("killed"):
        set_flag("killed")
        os.kill(os.getpid(), signal.SIGKILL)

@perdure.resilient
def train(round):
    emit("resumed", result=fit(round.epochs, disturb if "FAULTS" in os.environ else int))

if "FAULTS" not in os.environ:
    emit("plain", result=fit(lambda count, loader, **state: enumerate([loader] * count), int))
train()
"""


def test_the_masks_are_exact_after_an_exception_a_kill_and_a_stop(launch, tmp_path):
    options = {"nproc": 1, "torch": True, "save": tmp_path / "saved", "save_interval": 2}
    first = launch(TRAINER, env={"FAULTS": "1"}, exit_interval=15, **options)
    assert first.wait_end() == 0, first.output()
    assert first.log("checkpoint")[-1]["step"] == 15
    second = launch(TRAINER, **options)
    assert second.wait_end() == 0, second.output()
    assert second.wait_event("resumed").more["result"] == second.wait_event("plain").more["result"]


def test_the_last_line_names_a_count_for_which_workers_race(launch, tmp_path):
    trainer = TRAINER.replace("num_workers=1", "num_workers=2").replace("epochs(4,", "epochs(1,")
    options = {"nproc": 1, "torch": True, "save": tmp_path / "saved"}
    assert launch(trainer, exit_interval=3, **options).wait_end() == 0
    resumed = launch(trainer, **options)
    assert resumed.wait_end() == 0, resumed.output()
    assert "race to write Masks/count" in resumed.log("ended")[-1]["text"]
