"""The table of incidents.md says what the job does in short lives with one incident each.

`bin/test tests/simulation/trainings/lives/test_incident_table.py --rewrite-docs` regenerates its last two columns.
"""

import math
import re
from enum import Enum
from itertools import pairwise, product

import pytest

from perdure.protocol.exit_codes import ExitCode

from ....tree import ROOT
from .catalogue import BUGS, INCIDENTS, Incident
from .life import Life
from .rounds import Round

PAGE = ROOT / "tests/simulation/trainings/lives/incidents.md"
LIVES_PER_ROW = 8
"""The least number of lives for a row. Half of them have lost their spare before the incident."""


def kinds(pattern: str) -> list[str]:
    return [kind for kind in (*INCIDENTS, *BUGS) if re.search(pattern, kind)]


HIDDEN_PATHS = kinds("^bad path, (all ranks hang|the sender reports no peer)")
ROWS = {
    "Dead port": ["dead port"],
    "All ports of a node are dead": ["all ports of a node are dead"],
    "Flapping port": ["flapping port"],
    "Slow port": ["degraded port"],
    "Bad path behind active ports": [
        kind for kind in kinds("^bad path|ibv_modify_qp|the peer has no route") if kind not in HIDDEN_PATHS
    ],
    "Bad path that no error leads to": HIDDEN_PATHS,
    "A node cannot set up NCCL or a GPU": kinds("^a node has (no|error)|connection times out"),
    "Outage of the fabric or of IMEX": kinds("^outage of (the fabric|IMEX)"),
    "Several nodes go silent": ["several nodes go silent"],
    "Lost node": ["lost node"],
    "The controller's node is lost": ["the controller's node is lost"],
    "Outage of a file server": kinds("^outage of .* file server"),
    "The file system stalls": ["the file system stalls"],
    "The file system stalls on one node": ["the file system stalls on one node"],
    "Missing or stale mount": kinds("lacks? the mount|stale file handle"),
    "A node cannot write": ["a node cannot write checkpoints"],
    "Full quota": ["the quota is full"],
    "Unreadable checkpoint": ["one checkpoint is unreadable"],
    "Faulty GPU": ["Xid 79", "uncorrectable ECC error"],
    "A GPU asks for a reset": ["a GPU asks for a reset"],
    "Slow GPU": ["a GPU is slow"],
    "The script raises an error on one node": ["the script raises an error on one node"],
    "Another process fills a GPU": ["another process fills a GPU"],
    "A node runs out of host memory": ["a node runs out of host memory"],
    "A node's rank keeps hanging": ["a node's rank keeps hanging"],
    "A rank cannot be killed": ["a node's rank cannot be killed"],
    "Bug that raises or crashes": kinds("^bug: (.*Error|crash|several)"),
    "Bug that trips a device-side assert": ["bug: device-side assert"],
    "Bug that hangs": kinds("^bug: .*hang"),
}
"""The first cell of each row, and the kinds of incident that it stands for."""
UNLISTED = [
    "the clock jumps",
    "a rank is killed once",
    "a rank hangs once",
    "a rank has more work",
    "a GPU has a pending row remapping",
    "bug: an import fails on one rank",
]
"""These do not last, do no harm or come from a change of the environment, so they have no row."""


class Outcome(Enum):
    TRAINS_ON = "trains on"
    RESTARTS = "restarts on the same nodes"
    SPARE = "moves to the spare"
    REQUEUE = "is requeued"
    REQUEUE_WITHOUT = "is requeued without the node"
    ENDS = "exits with 93"


class WatchedLife(Life):
    """A life that notes what the job does about its last incident."""

    def __init__(self, *args, **kwargs) -> None:
        super().__init__(*args, **kwargs)
        self.rounds: list[Round] = []
        self.productive_rounds: list[Round] = []
        """Those that have finished a new step."""
        self.has_spare: bool | None = None
        """Whether a node was idle at the incident's first failure. A time limit may have brought a new spare."""

    @property
    def incident(self) -> Incident:
        return self.bug or self.incidents[-1]

    def round_began(self, round: Round) -> None:
        super().round_began(round)
        self.rounds.append(round)

    def account(self, round: Round) -> None:
        if round.step > self.furthest_step:
            self.productive_rounds.append(round)
        super().account(round)

    def round_failed(self, round: Round) -> None:
        if round.cause.strikes == 0:
            self.has_spare = any(not node.is_down and node not in round.nodes for node in self.scheduler.allocation)
        super().round_failed(round)

    def outcome(self) -> Outcome:
        """Return how the training has got past the incident's first failure."""
        if self.attempt.end.code == ExitCode.NO_PROGRESS:
            return Outcome.ENDS
        failed = [round for round in self.rounds if round.cause is self.incident]
        if not failed:
            return Outcome.SPARE if self._has_moved() else Outcome.TRAINS_ON
        first = failed[0]
        later = self.rounds[self.rounds.index(first) + 1 :]
        recovered = next(round for round in later if round in self.productive_rounds)
        if recovered.attempt is first.attempt:
            return Outcome.RESTARTS if set(recovered.nodes) == set(first.nodes) else Outcome.SPARE
        return Outcome.REQUEUE_WITHOUT if self.incident.node in self.scheduler.excluded else Outcome.REQUEUE

    def _has_moved(self) -> bool:
        """Whether the ranks have left the incident's node in the attempt in which the incident has begun."""
        node = self.incident.node
        attempt = [round for round in self.rounds if round.began_at < self.incident.began_at][-1].attempt
        rounds = (round for round in self.rounds if round.attempt is attempt)
        return any(node in before.nodes and node not in after.nodes for before, after in pairwise(rounds))


def describe(lives: list[WatchedLife]) -> str:
    seen = {life.outcome() for life in lives}
    outcomes = ", or ".join(outcome.value for outcome in Outcome if outcome in seen)
    minutes = sorted(math.ceil(life.incident.cost_s / 60) for life in lives)
    span = " to ".join(map(str, dict.fromkeys((minutes[0], minutes[-1]))))
    return f"{outcomes.capitalize()}: {span} min"


def cells_of(row: str) -> list[str]:
    """Return what the job does with a spare, and without one."""
    seeds = range(math.ceil(LIVES_PER_ROW / 2 / len(ROWS[row])))
    by_spare: dict[bool, list[WatchedLife]] = {True: [], False: []}
    for kind, seed, begins_with_spare in product(ROWS[row], seeds, by_spare):
        life = WatchedLife.of_kind(kind, seed, has_spare=begins_with_spare).run()
        has_spare = life.has_spare if life.incident.strikes else begins_with_spare
        by_spare[has_spare].append(life)
    return [describe(lives) if lives else "-" for lives in by_spare.values()]


def test_each_lasting_incident_has_one_row() -> None:
    listed = [kind for row in ROWS.values() for kind in row]
    assert sorted([*listed, *UNLISTED]) == sorted([*INCIDENTS, *BUGS])
    _header, *rows = re.findall(r"^\| (.+?) \|", PAGE.read_text(), re.MULTILINE)
    assert rows == list(ROWS)


@pytest.mark.slow
def test_the_table_has_what_the_job_does(request: pytest.FixtureRequest) -> None:
    page = stored = PAGE.read_text()
    for row in ROWS:
        line, remedy = re.search(rf"^\| {row} \| (.+?) \|.*", page, re.MULTILINE).group(0, 1)
        page = page.replace(line, f"| {' | '.join([row, remedy, *cells_of(row)])} |")
    if request.config.getoption("--rewrite-docs"):
        PAGE.write_text(page)
    else:
        assert page == stored, "the table is out of date: pass --rewrite-docs, and check its second column"
