"""The programs that test_compare.py runs under a release and under the checkout."""

import ast
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")
ORDINARY = Path(__file__).parents[1] / "faults" / "programs"

COMMON = {"nproc": 2, "run_dir": "run"}
SAVING = COMMON | {"save": "save", "standby_interval": 2, "on_busy": "wait"}
"""With a fixed standby interval and no skipped checkpoint, no measured time decides which steps are saved."""
USUAL = SAVING | {"save_interval": 5, "most_recent_k": 3}
LOCAL_TIER = {"non_persistent_local_ckpt_dir": "local", "non_persistent_save_interval": 4}
PLACES = ("before_forward", "before_backward", "before_update", "in_update", "after_update")


@dataclass(frozen=True)
class Job:
    """One `perdure run` on each of `nodes`. The settings and options are added to those of the row."""

    settings: Mapping = field(default_factory=dict)
    options: Mapping = field(default_factory=dict)
    nodes: tuple[str, ...] = ("n0",)


@dataclass(frozen=True)
class Row:
    """A program, and the jobs that run it one after another in the same directory.

    Attributes:
        script: A file in `programs/`.
        options: What the script finds in `compare_kit.OPTIONS`.
        files: Further files in the directory, with their texts. Its subdirectory `lib` is on the jobs' PYTHONPATH.
        imports: What the template of the warm starts imports, besides torch and perdure.
        has_own_disk: Whether `save` is a small file system of its own, which the option `room` then fills.
        is_killed: Whether a rank is killed once, by default at the start of step 8.
        sleeps: Whether the jobs mostly wait, so that more of them may run at once.
        completes: Whether the last job must end with code 0 and a result, or else the row would compare nothing.
    """

    script: str
    settings: Mapping = field(default_factory=USUAL.copy)
    options: Mapping = field(default_factory=dict)
    jobs: tuple[Job, ...] = (Job(),)
    files: Mapping = field(default_factory=dict)
    imports: tuple[str, ...] = ()
    has_own_disk: bool = False
    is_killed: bool = False
    sleeps: bool = False
    completes: bool = True

    def texts(self):
        """Return all files of the program, by their paths in the jobs' directory."""
        texts = {"train.py": (PROGRAMS / self.script).read_text(), **self.files}
        for name in ("compare_kit", "varied_kit"):
            if name in texts["train.py"]:
                texts[f"{name}.py"] = (PROGRAMS / f"{name}.py").read_text()
        return texts


def with_kills(rows):
    """Return each row as it is, and with a kill."""
    both = {}
    for name, row in rows.items():
        both[name] = row
        both[f"{name}-killed"] = replace(row, is_killed=True)
    return both


# ---- tests/faults/programs ----------------------------------------------------------------------------------------


def _without_unused(module, name):
    """Return the source of a module with only the functions and classes that `name` needs.

    A new program then leaves the cached outcomes of the others valid.
    """
    definitions = {node.name: node for node in module.body if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    unread = [name]
    while unread:
        if (definition := definitions.pop(unread.pop(), None)) is not None:
            unread += [node.id for node in ast.walk(definition) if isinstance(node, ast.Name)]
    return "".join(f"{ast.unparse(node)}\n" for node in module.body if node not in definitions.values())


def ordinary_rows():
    module = ast.parse((ORDINARY / "ordinary_programs.py").read_text())
    kit = (ORDINARY / "program_kit.py").read_text()
    rows = {}
    for node in module.body:
        match node:
            case ast.FunctionDef(name=name, decorator_list=[ast.Call(func=ast.Name("program"), keywords=keywords)]):
                files = {"program_kit.py": kit, "ordinary_programs.py": _without_unused(module, name)}
                is_refused = any(keyword.arg == "refusal" for keyword in keywords)
                rows[name] = Row("ordinary.py", options={"program": name}, files=files, completes=not is_refused)
    return rows


# ---- five programs, with one thing varied at a time ---------------------------------------------------------------


def variations(name, row):
    rows = {name: row}
    for place in PLACES:
        rows[f"{name}-slow_{place}"] = replace(row, options={"slow_at": place}, sleeps=True)
    rows[f"{name}-accumulation"] = replace(row, options={"accumulate": 3})
    rows[f"{name}-local_tier"] = replace(row, settings=row.settings | LOCAL_TIER)
    rows[f"{name}-second_job"] = replace(row, jobs=(Job(options={"steps": 6}), Job()))
    return rows


BEST_MODEL = Row("best_model.py", SAVING | {"most_recent_k": 1})
VARIED = with_kills(
    variations("ddp", Row("ddp.py"))
    | variations("local_sgd", Row("local_sgd.py"))
    | variations("reducing_optimizer", Row("reducing_optimizer.py"))
    | variations("epochs", Row("epochs.py"))
    | variations("best_model", BEST_MODEL)
)


# ---- programs that a release has broken or misreported ------------------------------------------------------------

LIBRARIES = {
    "lib/training_library/__init__.py": "import kernel_library\n",
    "lib/training_library-1.0.dist-info/RECORD": "training_library/__init__.py,,\n",
    "lib/kernel_library/__init__.py": 'import os\nos.environ.setdefault("KERNELS_INCLUDE_DIR", "include")\n',
    "lib/kernel_library-1.0.dist-info/RECORD": "kernel_library/__init__.py,,\n",
}
ONE_RANK = USUAL | {"nproc": 1}
HANGS = USUAL | {"soft_timeout": 30}
ON_REQUEST = USUAL | {"save_interval": 100}
FINAL_COPY = ONE_RANK | {"standby_interval": "off", "non_persistent_save_interval": 2, "max_restarts": 0}
TWO_NODES = COMMON | {"nnodes": 2, "min_world_size": 4, "rdzv_id": "job", "num_job_retries_on_failure": 2}
WITH_SPARE = {"nproc": 3, "active_world_size": 2, "granularity": "rank"}
NEARLY_FULL = {"room": 3.5}
"""The steps are so short that a rescue and two later checkpoints may be on the disk at once, beside the first one."""

CASES = {
    "best_model_and_final_copies": replace(
        BEST_MODEL, settings=BEST_MODEL.settings | LOCAL_TIER, jobs=(Job(), Job(options={"steps": 18}))
    ),
    "changed_argument": Row(
        "changed_argument.py",
        ONE_RANK | {"soft_timeout": 600, "hard_timeout": 900},
        jobs=(Job({"save": "first-save"}, {"factor": 1.0}), Job(options={"factor": 0.25})),
    ),
    "cuda_does_not_start": Row(
        "cuda_does_not_start.py", TWO_NODES, jobs=(Job(nodes=("n0", "n1")),), sleeps=True, completes=False
    ),
    "evaluation_step": Row("evaluation_step.py", ON_REQUEST, sleeps=True),
    "evaluation_step_without_rescues": Row("evaluation_step.py", ON_REQUEST | {"rescue": "off"}, sleeps=True),
    "failing_file_server": Row(
        "ddp.py",
        FINAL_COPY,
        jobs=(
            Job({"non_persistent_local_ckpt_dir": "local-n0"}),
            Job({"non_persistent_local_ckpt_dir": "local-n1"}, nodes=("n1",)),
        ),
        files={"lib/sitecustomize.py": (PROGRAMS / "failing_file_server.py").read_text()},
    ),
    "generator_with_send": Row("generator_with_send.py", completes=False),
    "hanging_batch": Row("reducing_optimizer.py", HANGS, {"hanging_batch": 4}, sleeps=True),
    "killed_build": Row("killed_build.py", completes=False),
    "nearly_full_save": Row("ddp.py", USUAL | {"most_recent_k": 1}, NEARLY_FULL, has_own_disk=True),
    "one_upload": Row(
        "one_upload.py", USUAL | {"save_interval": 25, "standby_interval": 10}, {"kill_step": 28}, sleeps=True
    ),
    "own_optimizer": Row("own_optimizer.py"),
    "own_optimizer_keyed_by_id": Row(
        "own_optimizer.py", options={"by_id": True}, jobs=(Job({"exit_interval": 9}), Job())
    ),
    "own_store": Row("own_store.py", ON_REQUEST | {"max_restarts": 1}, sleeps=True),
    "preloaded_variable": Row("preloaded_variable.py", ONE_RANK | {"preload": "kernel_library"}, files=LIBRARIES),
    "ranks_in_turn": Row("ranks_in_turn.py", USUAL | {"max_restarts": 1}, sleeps=True),
    "reads_rank_with_spare": Row("ddp.py", USUAL | WITH_SPARE, {"reads_rank": True}),
    "three_slow_batches": Row(
        "reducing_optimizer.py", HANGS, {"slow_batches": [2, 3, 4], "hanging_batch": 10}, sleeps=True
    ),
    "torchscript": Row("torchscript.py"),
}


# ---- programs with a fault of their own --------------------------------------------------------------------------

WITHOUT_RESCUES = USUAL | {"rescue": "off"}
FAULTY_GPU = Row(
    "passing_faults.py",
    WITHOUT_RESCUES | WITH_SPARE | {"nproc": 4, "active_world_size": 3, "soft_timeout": 20},
    {"fault": "faulty_gpu"},
    sleeps=True,
)
FAILED_IMPORT = Row(
    "passing_faults.py",
    WITHOUT_RESCUES | {"nproc": 1, "nnodes": 2, "min_world_size": 2, "rdzv_id": "job"},
    {"fault": "import"},
    jobs=(Job(nodes=("n0", "n1")),),
)
PASSING_FAULTS = with_kills({"deadlock_on_a_faulty_gpu": FAULTY_GPU, "failed_import": FAILED_IMPORT})


# ---- the frameworks, and all rows ---------------------------------------------------------------------------------

TRAINER = Row("trainer.py", USUAL | {"framework": "huggingface"}, imports=("transformers.trainer",))
BRIDGE = Row("bridge.py", SAVING, imports=("perdure.tests.integrations.megatron.bridge_template",))
ONE_BRIDGE_RANK = replace(BRIDGE, script="bridge_options.py", settings=COMMON | {"nproc": 1, "save": "off"})
LINKED_SAVE = dict.fromkeys(("save", "load"), "home/link/../save")
LOCAL_TWINS = {
    "non_persistent_ckpt_type": "local",
    "non_persistent_local_ckpt_dir": "local",
    "non_persistent_save_interval": 6,
    "save_interval": 500,
}
TWO_SAVES = {"save_interval": 6}
ROLLBACK = TWO_SAVES | {"ckpt_step": 6, "save_retain_interval": 600, "most_recent_k": -1}
"""Its only save overwrites the checkpoint that the tracker file names."""

ON_CPUS = VARIED | PASSING_FAULTS | with_kills(CASES | {"trainer": TRAINER} | ordinary_rows())
ON_GPUS = with_kills(
    {
        "bridge": BRIDGE,
        "bridge_reads_rank_with_spare": replace(BRIDGE, settings=SAVING | WITH_SPARE, options={"reads_rank": True}),
        "bridge_nearly_full_save": replace(BRIDGE, options=NEARLY_FULL, has_own_disk=True),
        "bridge_nearly_full_save_with_its_own_writer": replace(
            BRIDGE, settings=COMMON | {"save": "off"}, options=NEARLY_FULL, has_own_disk=True
        ),
        "bridge_dots_after_a_link": replace(
            ONE_BRIDGE_RANK, options={"checkpoint": LINKED_SAVE, "link": ["home/link", "run"]}
        ),
        "own_groups": Row("own_groups.py", USUAL | {"soft_timeout": 600, "hard_timeout": 900}),
    }
)
ON_GPUS |= {  # a Bridge job is slow, and these have a resume without a kill
    "bridge_stream_ends_twice": replace(ONE_BRIDGE_RANK, options={"stream_ends": 2}),
    "bridge_finished_with_a_local_twin": replace(
        ONE_BRIDGE_RANK,
        options={"checkpoint": LOCAL_TWINS, "watched": "save/iter_0000012"},
        jobs=(Job(), Job()),
    ),
    "bridge_retention_after_a_rollback": replace(
        ONE_BRIDGE_RANK, options={"checkpoint": TWO_SAVES}, jobs=(Job(), Job(options={"checkpoint": ROLLBACK}))
    ),
}
