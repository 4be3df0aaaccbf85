"""An exit handler that keeps each round's model alive. The script also chooses its own checkpoint directories."""

import atexit

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
import perdure.checkpoint_io
from perdure.tests.rehearsals import toy

perdure.configure({"save": "real", "non_persistent_local_ckpt_dir": "real-local", "non_persistent_save_interval": 1})


class ResumeFlag:
    resumed = False

    def state_dict(self):
        return {"resumed": self.resumed}

    def load_state_dict(self, state):
        self.resumed = True


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = toy.mlp()
    atexit.register(model.cpu)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader, flag = DataLoader(toy.vectors(20), 4), ResumeFlag()
    for step, (x, y) in round.steps(100, loader=loader, model=model, optimizer=optimizer, flag=flag):
        flag.resumed = False
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
        if step % 50 == 0:
            print("validation", toy.validate(model))
        if step == 2:
            perdure.checkpoint_io.save({"model": model}, checkpoint_id="real/export")
            perdure.checkpoint_io.load({"model": model}, checkpoint_id="real/export")


if __name__ == "__main__":
    train()
