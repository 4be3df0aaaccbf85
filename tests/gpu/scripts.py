"""Runs the scripts of tests/faults/frameworks on GPUs, and checks how their jobs recover."""

from ..faults.cluster import lose_node
from ..faults.framework_scripts import DEADLINE_S, SCRIPTS, Script
from ..integrations.extra_packages import python_path
from .machines import KITS, CudaPopen, last_gpus

SAVE_INTERVAL = 3
KINDS = {"raise": "exception", "sticky": "exception", "kill": "signal", "stall": "soft_hang", "hold": "node_lost"}
"""The kind of root cause that the log must name for each fault of framework_kit.py."""
FATAL = ("sticky", "kill", "hold")
"""The faults that cost the rank its process."""
AFTER_STICKY_WITH_DDP = (12, 13)
"""Where DDP resumes after a sticky error in step 14. If torch aborts the process, its replica rescues step 13."""


class ScriptPopen(CudaPopen):
    """Starts scripts that need only torch."""

    @classmethod
    def environment(cls, gpus):
        """Return the variables that the scripts need on the machine `gpus`."""
        return gpus.environment(*KITS)


class TorchtitanPopen(ScriptPopen):
    """Starts scripts for torchtitan 0.2."""

    imports = (*CudaPopen.imports, "perdure.tests.faults.frameworks.tiny_torchtitan", "torchtitan.train")
    packages = "cuda/torchtitan-0.2"

    @classmethod
    def environment(cls, gpus):
        # The import of torchtitan calls `torch.cuda.is_available`, after which no fork could use CUDA otherwise.
        return gpus.environment(*KITS, SCRIPTS, python_path(cls.packages)) | {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}


class GpuScript(Script):
    """A script with two ranks. With more, the bits of a sum would depend on the GPUs that NCCL connects."""

    def __init__(self, launch, folder, gpus, name, *, popen=ScriptPopen, ranks=2, **options):
        self.popen = popen
        super().__init__(launch, folder, name, ranks, options)
        self.command = [popen.python, str(SCRIPTS / f"{name}.py")]
        self.env |= popen.environment(gpus)

    def survive(self, faults, **settings):
        """Run one job with these faults, and check each recovery. Return the step from which each round resumes.

        faults: Maps a step to "KIND RANK", see framework_kit.py. A rank that is on hold loses its node, once the
            last checkpoint is committed.
        """
        usual = {"rank_section_timeouts": "stall=2", "section_warmup_timeout": 2, "async_save": True}
        usual |= {"save_interval": SAVE_INTERVAL}
        usual |= {"recovery_timeout": 45}  # it must expire only for a blocked rank, not on a slow machine
        job = self.start_job({f"step {step}": fault for step, fault in faults.items()}, **usual | settings)
        for index, (step, fault) in enumerate(faults.items()):
            kind, rank = fault.split()
            if kind == "hold":
                job.wait_for((self.work / f"fault-step-{step}").exists, f"step {step}", DEADLINE_S)
                job.wait_log("checkpoint", f"step {(step - 1) // SAVE_INTERVAL * SAVE_INTERVAL} ", DEADLINE_S)
                lose_node(job, job.rounds()[index][int(rank)].slot.partition("/")[0])
        assert job.wait_end(DEADLINE_S) == 0, job.output()[-9000:]
        _check_recoveries(job, [each.split() for each in faults.values()], reuses="framework" not in settings)
        return [line["resume_step"] for line in job.log("recovered")]


def node_environments(gpus, nodes, nproc=1):
    """Return, by node name, the variables that give each node `nproc` GPUs of its own, unless all share one."""
    if gpus.shares_gpu:
        return {f"n{index}": {"CUDA_VISIBLE_DEVICES": last_gpus(gpus, 1)} for index in range(nodes)}
    names = last_gpus(gpus, nodes * nproc).split(",")
    return {f"n{index}": {"CUDA_VISIBLE_DEVICES": ",".join(names[index::nodes])} for index in range(nodes)}


def nodes_with_a_spare(gpus, ranks=2):
    """Return the settings for one node for each rank and one as a hot spare. Each node has one GPU."""
    node_env = node_environments(gpus, ranks + 1)
    return {"nodes": [*node_env], "node_env": node_env, "nproc": 1, "active_world_size": ranks, "min_world_size": ranks}


def _kind_of(recovered):
    """A sticky error is an exception, unless torch meets it first in a destructor, which aborts the process."""
    if "killed by SIGABRT: CUDA error" in recovered["text"]:
        return KINDS["sticky"]
    return recovered["kind"]


def _check_recoveries(job, faults, *, reuses):
    """reuses: the script has a decorator. With `--framework`, each round has new processes."""
    log = "\n".join(line["text"] for line in job.log())
    causes = [(_kind_of(line), line["rank"]) for line in job.log("recovered")]
    assert causes == [(KINDS[kind], int(rank)) for kind, rank in faults], log
    job.assert_rounds(len(faults) + 1)
    rounds = job.rounds()
    for index, (kind, victim) in enumerate(faults):
        replaced = {rank for rank, each in rounds[index].items() if each.key != rounds[index + 1][rank].key}
        expected = {int(victim)} if kind in FATAL else set()
        assert replaced == (expected if reuses else set(rounds[index])), f"after round {index}:\n{log}"
    assert_no_memory_left(job)


def assert_no_memory_left(job):
    """Assert that each round has begun without any GPU memory of earlier rounds."""
    assert job.events("entered"), "the script does not call begin_round"
    left = {(each.round, each.rank): each.more["allocated"] for each in job.events("entered") if each.more["allocated"]}
    assert left == {}, "bytes of GPU memory that earlier rounds have left, by round and rank"
