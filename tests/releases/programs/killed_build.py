"""The set-up builds an extension under torch's lock file. If the building rank is killed, the lock stays for ever."""

from pathlib import Path

import compare_kit as kit
import torch
from torch.utils.file_baton import FileBaton

import perdure

torch.distributed.init_process_group("gloo")
lock = FileBaton("lock")
if Path("was-killed").exists():
    kit.wait_for(lambda: kit.logged("recovered"))
    Path("stop").touch()  # the test then stops the job, as its user would
if not lock.try_acquire():
    lock.wait()
elif kit.KILL_ORDER.exists():
    Path("was-killed").touch()
    kit.die()
else:
    lock.release()

model = torch.nn.parallel.DistributedDataParallel(kit.exact_model())
optimizer = kit.exact_optimizer(model)
for _ in perdure.steps(12, model=model, optimizer=optimizer):
    optimizer.zero_grad()
    kit.exact_loss(model).backward()
    optimizer.step()
kit.report(model)
