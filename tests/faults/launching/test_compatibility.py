"""The log and `perdure doctor` report a torch or Python version that is incompatible with perdure's patches."""

import os

import pytest

from perdure.cli.doctor.torch_check import torch_problems
from perdure.protocol.host.versions import untested_torch
from perdure.protocol.patching.patches import Patches
from perdure.worker_runtime.collectives import compatibility

OTHER_TORCH = """
import torch, torch.distributed
torch.__version__ = "2.7.99"
del sys.modules["torch.distributed.rendezvous"]._create_c10d_store
"""


def test_each_problem_is_logged_once_in_a_job(launch):
    job = launch(f"{OTHER_TORCH}\nrun()", nproc=2, nodes=("n0", "n1"))
    job.kill(job.wait_round(0)[1])
    job.wait_round(1)
    assert job.finish() == 0
    patch, version = sorted(line["text"] for line in job.log("compatibility") if "Python" not in line["text"])
    assert patch.startswith("cannot patch torch.distributed.rendezvous._create_c10d_store")
    assert version.endswith("and not with torch 2.7.99")


def test_a_process_whose_cache_cannot_be_reset_runs_no_further_round(launch):
    job = launch("import types\nsys.modules['deepspeed.comm.comm'] = types.ModuleType('changed')\nrun()", nproc=2)
    before = job.wait_round(0)
    job.kill(before[1])
    assert job.wait_round(1)[0].key != before[0].key
    assert job.finish() == 0
    assert "could not reset DeepSpeed's backend" in job.output()


def test_a_reset_that_fails_when_a_round_begins_replaces_the_process(launch):
    source = """
        import types
        sys.modules["lightning_utilities.core.rank_zero"] = types.ModuleType("changed")
        sys.modules["lightning_utilities.core.rank_zero"].rank_zero_only = None

        @perdure.resilient
        def train(round):
            emit("called", round, process=os.getpid())
            if not round.index:
                del sys.modules["lightning_utilities.core.rank_zero"].rank_zero_only
                raise OSError("injected")

        train()
        """
    job = launch(source, nproc=1)
    assert job.wait_end() == 0, job.output()
    first, second = (each.more["process"] for each in job.events("called"))
    assert first != second
    assert "could not reset Lightning's rank" in job.output()


def test_the_doctor_finds_these_problems_and_no_others(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(f"import sys\n{OTHER_TORCH}")
    (tmp_path / "accelerate").mkdir()
    (tmp_path / "accelerate" / "__init__.py").write_text("raise AssertionError('slow to import')")
    (tmp_path / "accelerate" / "state.py").write_text("AcceleratorState = GradientState = 1")
    found = [text for text in torch_problems({**os.environ, "PYTHONPATH": str(tmp_path)}) if "Python" not in text]
    assert len(found) == 3, found
    assert "lacks accelerate.state.AcceleratorState._reset_state; " in str(found)
    assert "_create_c10d_store" in str(found)
    assert "2.7.99" in str(found)


def test_the_doctor_names_a_torch_that_cannot_be_imported(tmp_path):
    (tmp_path / "torch.py").write_text("raise ImportError('libcudart.so is missing')")
    (text,) = torch_problems({**os.environ, "PYTHONPATH": str(tmp_path)})
    assert text.endswith("not checked: ImportError: libcudart.so is missing")


@pytest.mark.parametrize(
    ("version", "warns"), [("2.10.0", True), ("2.13.0+cpu", False), ("3.0.0a0", True), ("", False)]
)
def test_older_and_newer_versions_are_untested(version, warns):
    assert bool(untested_torch(version)) is warns


def test_a_torch_without_gloos_symbols_or_group_tables(monkeypatch):
    from torch.distributed import distributed_c10d

    monkeypatch.setattr(compatibility, "SYMBOLS", ("no_such_symbol",))
    monkeypatch.delattr(distributed_c10d, "_world")
    found = []
    with Patches() as patches:
        compatibility.Compatibility(found.append).watch(patches)
    assert "lacks torch.distributed.distributed_c10d._world.pg_map" in found[-2]
    assert "torch does not export no_such_symbol" in found[-1]


def test_a_name_that_only_a_resume_uses_ends_the_job_before_its_first_step(launch, tmp_path):
    script = """
import perdure, torch
del torch.distributed.Reducer._push_all_rebuilt_params

@perdure.resilient
def main(round):
    torch.distributed.init_process_group("gloo")
    perdure.exact_state(model=torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)))

main()
"""
    job = launch(script, nproc=1, save=str(tmp_path / "checkpoints"))
    assert job.finish() == 1, "a retry would fail in the same way"
    assert "lacks torch.distributed.Reducer._push_all_rebuilt_params" in str(job.log("fault"))
    assert launch(script, nproc=1).finish() == 0, "a job without checkpoints never resumes"
