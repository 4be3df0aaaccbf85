"""A trainer whose steps are checked and can run again."""

from collections import defaultdict
from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn

from perdure.protocol.reports.checked_step import CheckedStep
from perdure.worker_runtime.results.baseline import Baseline
from perdure.worker_runtime.results.checks import Rule
from perdure.worker_runtime.results.determinism import Determinism
from perdure.worker_runtime.results.steps import CheckedSteps


class Trainer:
    """A small model whose loss can be corrupted: `spoil` receives the step and the run number."""

    def __init__(
        self,
        determinism: Determinism | None = None,
        doubted: tuple[int, ...] = (),
        replay_every: int | None = None,
    ) -> None:
        self.reports: list[CheckedStep] = []
        self.notes: list[str] = []
        self.runs: list[int] = []
        """How often each step has run."""
        self.baselines: defaultdict[str, Baseline] = defaultdict(Baseline)
        self.steps = CheckedSteps(
            0,
            doubted,
            self.baselines,
            self.reports.append,
            replay_every=replay_every,
            determinism=determinism,
            note=lambda _, text: self.notes.append(text),
        )
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.5), nn.Linear(4, 1))
        dice = torch.Generator().manual_seed(1)
        self.data: Iterator[dict[str, Tensor]] = ({"x": torch.randn(8, 4, generator=dice)} for _ in iter(int, 1))

    def descend(self) -> None:
        """Update the parameters by hand, because creating a torch optimizer takes seconds."""
        with torch.no_grad():
            for each in self.model.parameters():
                assert each.grad is not None
                each -= 0.1 * each.grad
                each.grad = None

    def train(
        self, count: int, spoil: Callable[[int, int], float] = lambda step, run: 1.0, *, spikes: bool = False
    ) -> list[Tensor]:
        torch.manual_seed(2)
        for step in range(1, count + 1):
            run = 0
            for run, batches in enumerate(self.steps.replay(step, self.data, (self.model,)), 1):
                for _ in range(2):  # microbatches
                    loss = self.model(next(batches).pop("x")).square().mean() * spoil(step, run)
                    loss.backward()
                    self.steps.validate("loss", loss, Rule(spikes=spikes))
                    with torch.no_grad():
                        loss /= 1000.0  # as a trainer scales it, in place
            self.runs.append(run)
            self.descend()
        return [value.clone() for value in self.model.state_dict().values()]


def same(first: list[Tensor], second: list[Tensor]) -> bool:
    return all(torch.equal(one, other) for one, other in zip(first, second, strict=True))
