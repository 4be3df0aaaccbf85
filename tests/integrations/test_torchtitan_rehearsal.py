"""A rehearsal neither loads nor writes torchtitan's real checkpoints."""

from types import SimpleNamespace

from perdure.integrations.torchtitan.rehearsal import TitanRehearsal
from perdure.protocol.patching.patches import Call, Patches
from perdure.protocol.rehearsal import CheckpointRedirect


class CheckpointManager:
    def __init__(self):
        self.folder = "/real/out"


class Trainer:
    """The trainer of version 0.2, whose module also has the manager."""

    def __init__(self):
        self.job_config = SimpleNamespace(checkpoint=SimpleNamespace(load_step=3))
        self.checkpointer = CheckpointManager()

    def train(self):
        pass


def test_the_manager_uses_only_the_rehearsals_checkpoints():
    adapter = TitanRehearsal(SimpleNamespace(Trainer=Trainer), CheckpointRedirect("/scratch"))
    with Patches() as patches:
        adapter.install(patches)
        trainer = Trainer()
    adapter.redirect(Call(Trainer.train, [trainer], {}))
    assert trainer.checkpointer.folder == "/scratch/real/out"
    assert trainer.job_config.checkpoint.load_step == -1
