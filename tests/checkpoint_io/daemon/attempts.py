"""One attempt of a training, as its checkpoint daemon sees it."""

from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from perdure.checkpoint_io.daemon import training
from perdure.checkpoint_io.daemon.execution import carry_out
from perdure.checkpoint_io.daemon.inventory import durable_inventory, local_inventory
from perdure.controller.core.state.events import InventoryReceived
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import JobIdentity
from perdure.protocol.messages.agent_daemon import Begin

from ...controller.core.harness import RANK
from ...controller.core.harness_with_saves import DURABLE, LOCAL, SavingHarness
from ..sample_checkpoints import local_save_of, written_save

STORED = Path(__file__).parents[2] / "stored"


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(training, "FINISH_S", 60.0)


class Attempt(SavingHarness):
    """A job of two ranks that has started its first round, or has been refused."""

    def __init__(self, save, element="", *, starts=True, past=None, **settings):
        super().__init__((2,), replace(RANK, save=save, non_persistent_local_ckpt_dir="local", **settings), past=past)
        self.identity = JobIdentity("token", "job", "run", element=element)
        if save:
            Path(save).mkdir(exist_ok=True)
        if starts:
            self.arrive()
        if self.phase is JobPhase.RUNNING:
            self.enter(*self.assigned)
            self.obey()

    @property
    def daemon(self):
        settings = self.state.settings
        begin = Begin("host0", "", settings.save, "local", 60.0, None, True, self.identity)
        return replace(begin, ckpt_step=settings.ckpt_step, trainer_save_dir=settings.trainer_save_dir)

    @property
    def step(self):
        return self.resumed[0] if self.resumed else 0

    def report_inventory(self, agent):
        durable, local = durable_inventory(self.daemon), local_inventory(self.daemon)
        scan = training.combined(self.daemon, durable.training, local.training)
        self.do(InventoryReceived(agent, "tcp://n0", (*durable.reports, *local.reports), training=scan))

    def obey(self):
        async def store():
            async with trio.open_nursery() as nursery:
                keeper = training.TrainingKeeper(self.daemon, nursery, lambda tier: None, print, print)
                keeper.order(self.orders("n0"))
                await keeper.finish()

        trio.run(store)
        for order in self.orders("n0").prune:
            self.report_saves("n0", *carry_out(order, self.daemon, print, print))

    def train(self, *steps):
        """Save each step locally, and multiples of 10 durably too."""
        for step in steps:
            local_save_of(Path("local"), "host0", self.written(step, LOCAL), (0, 1))
            if self.settings.save and step % 10 == 0:
                home, save = Path(self.settings.save), self.written(step, DURABLE)
                (order,) = self.orders("n0").commit
                order = replace(written_save(home, save), over=order.over)
                self.report_saves("n0", *carry_out(order, self.daemon, print, print))
            self.obey()
        return self

    def exit_with(self, code):
        self.state.end(code, "the test ends it")
        self.report_inventory("n0")
        self.obey()
