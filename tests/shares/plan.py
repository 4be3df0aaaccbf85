"""Divides `bin/test --all` into the core, which CI always runs, and shares of equal estimated time.

The result depends only on the collected tests and on the stored times, so that every run can be repeated.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import NamedTuple

from ..cpu_sharing import ALONE

SHARES = 8
"""Chosen so that the tests of `.ci/run` take 40 minutes on two cores, with tests/gpu/rehearse.sh.

`bin/test --plan` has the times.
"""

CHANGED_LIMIT_S = 300
"""The estimated time that changed test files may add to a run."""

BUSY_CORES = 1.7
"""The recorded CPU time of a whole run on two cores, divided by its duration."""

INSTALLATION_S = {"newest": 120, "oldest": 40, "launchers": 30, "chromium": 30, "image": 90}
"""The environments that bin/test installs only if a selected test needs them, and the time that each adds."""

CORE = (
    "tests/faults/rescues/",
    "tests/releases/",
    "tests/shares/",
    "tests/simulation/",
    "tests/stored/",
    "tests/test_surface.py",
    "tests/gpu/test_frameworks.py::test_ddp[huggingface]",
    "tests/gpu/test_nccl2.py::test_a_network_error_is_no_hang",
    "tests/gpu/test_recovery.py::test_survivors_keep_their_processes",
    "tests/gpu/test_sweep.py",
    "tests/integrations/megatron/test_bridge.py::test_in_process_restart_with_a_spare",
    "tests/integrations/megatron/test_checkpoint_writer.py::test_an_exception_a_hang_and_a_kill",
    "tests/integrations/megatron/test_fp8.py::test_standby_checkpoints_cover_a_kill_and_an_exception[delayed]",
    "tests/integrations/megatron/test_installed_bridge.py",
    "tests/integrations/megatron/test_megatron_lm.py::test_a_job_obeys_commands",
    "tests/integrations/megatron/test_standbys.py::test_a_killed_rank_resumes",
    "tests/nemesis/test_seeds.py::test_a_fixed_seed[bridge]",
    "tests/nemesis/test_seeds.py::test_a_fixed_seed[defaults]",
    "tests/nemesis/test_seeds.py::test_a_fixed_seed[parallel]",
    "tests/slurm/test_containers.py::test_the_guides_job",
    "tests/slurm/test_slurm.py::test_a_generated_batch_script_runs",
    "tests/slurm/test_slurm.py::test_hot_spares_replace_a_lost_node",
    "tests/slurm/test_slurm.py::test_preempted_jobs_are_requeued",
)
"""The core is the plain `bin/test`, and the tests whose ID starts with one of these."""


class Case(NamedTuple):
    """What the plan knows about one test."""

    name: str
    cpu_s: float
    wall_s: float
    is_core: bool = False
    group: frozenset[str] = frozenset()
    """The tests of one worker group run one after another."""
    environments: frozenset[str] = frozenset()

    @property
    def file(self) -> str:
        return self.name.partition("::")[0]


def environments_of(cases: Iterable[Case]) -> list[str]:
    return sorted({name for case in cases for name in case.environments})


def estimate_s(cases: Collection[Case]) -> float:
    """Estimate the duration of a run, which either the CPUs or the longest worker group bound."""
    alone_s = 0.0
    cpu_s = 0.0
    groups_s = Counter()
    for case in cases:
        if ALONE in case.group:
            alone_s += case.wall_s
        else:
            cpu_s += case.cpu_s
            groups_s[case.group or case.name] += case.wall_s
    installation_s = sum(INSTALLATION_S[name] for name in environments_of(cases))
    return installation_s + alone_s + max([cpu_s / BUSY_CORES, *groups_s.values()])


def divide(cases: Iterable[Case], count: int = SHARES) -> dict[str, list[Case]]:
    """Return the tests of the part "core", and of the shares "1" to `count`.

    The users of an environment stay together, so that only one share installs it. So do the other tests of a file,
    because they share fixtures.
    """
    core = []
    units = defaultdict(list)
    for case in sorted(cases):
        if case.is_core:
            core.append(case)
        else:
            units[case.environments or case.file].append(case)
    shares = {str(number): [] for number in range(1, count + 1)}
    for unit in sorted(units.values(), key=estimate_s, reverse=True):
        shortest = min(shares.values(), key=lambda share: estimate_s(share + unit))
        shortest.extend(unit)
    return {"core": core, **shares}


def files_within_limit(files: Iterable[str], selected: list[Case], cases: Iterable[Case]) -> list[str]:
    """Return those of `files` that add tests to `selected` within `CHANGED_LIMIT_S`. Earlier files take priority."""
    others = defaultdict(list)
    for case in sorted(set(cases) - set(selected)):
        others[case.file].append(case)
    limit_s = estimate_s(selected) + CHANGED_LIMIT_S
    accepted = []
    for file in files:
        added = others.pop(file, None)
        if added and estimate_s(selected + added) <= limit_s:
            selected = selected + added
            accepted.append(file)
    return accepted
