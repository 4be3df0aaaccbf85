"""A call of an older Megatron's `pretrain()` ends the job, and nothing else does. Stand-ins take Megatron's place."""

import sys
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.tested_versions import why_too_old

from ...faults.harness import DEADLINE_S
from ...mentions import Mentions

PRETRAIN = """
import os, torch.distributed as dist

def runtime_config_update(config):
    pass

def pretrain():
    runtime_config_update(None)
    dist.init_process_group("gloo")
    if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        raise ConnectionError("on purpose")
    dist.barrier()
    open("trained-" + os.environ["RANK"], "w").close()
"""
RESTART_WRAPPER = """
def maybe_wrap_for_inprocess_restart(pretrain):
    def restart_forever():
        while True:
            try:
                return pretrain()
            except Exception:
                pass
    return restart_forever, None
"""
OLDER_MEGATRON = {
    "core/package_info.py": '__version__ = "0.18.2+abc"',
    "bridge/package_info.py": '__version__ = "0.5.1"',
    "bridge/training/pretrain.py": f"import megatron.training\n{PRETRAIN}",
    "training/__init__.py": "from .training import pretrain",
    "training/training.py": PRETRAIN,
    "training/inprocess_restart.py": RESTART_WRAPPER,
}
BRIDGE = "from megatron.bridge.training.pretrain import pretrain\n"
MEGATRON_LM = "from megatron.training import pretrain\n"
ENABLE = "import perdure.megatron\nperdure.megatron.enable()\n"
WRAP = """
from megatron.training import inprocess_restart
pretrain, store = inprocess_restart.maybe_wrap_for_inprocess_restart(pretrain)
"""


@pytest.fixture
def run(launch, tmp_path):
    """Return a function that runs a script beside the older Megatron until the job exits with `code`."""
    for name, source in OLDER_MEGATRON.items():
        path = tmp_path / "megatron" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
    for package in ("", "core", "bridge"):  # the installed megatron-core would win against a namespace package
        (tmp_path / "megatron" / package / "__init__.py").touch()

    def run(source, code, *flags):
        (tmp_path / "script.py").write_text(source)
        options = ["--nproc=2", "--run-dir=run", *flags]
        job = launch("", launcher=lambda index: options, command=[str(tmp_path / "script.py")])
        assert job.wait_end(DEADLINE_S) == code, job.output()
        return job

    return run


@pytest.mark.fault
@pytest.mark.parametrize(
    ("source", "flags", "found"),
    [
        pytest.param(BRIDGE, (), "Bridge 0.5.1", id="bridge"),
        pytest.param(BRIDGE + ENABLE, (), "Bridge 0.5.1", id="bridge-enabled-late"),
        pytest.param(MEGATRON_LM + WRAP, (), "megatron-core 0.18.2", id="megatron-lm-in-process"),
        pytest.param(MEGATRON_LM, ("--framework=megatron",), "megatron-core 0.18.2", id="megatron-lm-asked-for"),
    ],
)
def test_its_pretrain_ends_the_job_without_a_restart(run, source, flags, found):
    job = run(f"{source}open('starts', 'a').write('.')\npretrain()", 78, *flags)
    assert job.reason() == Mentions(found, "Bridge from 0.6.0", "Megatron-LM from 0.19.0", "--plain")
    assert len((job.folder / "starts").read_text()) <= 2
    assert not list(job.folder.glob("trained-*"))


@pytest.mark.fault
@pytest.mark.parametrize("source", [BRIDGE, MEGATRON_LM], ids=["bridge", "megatron-lm"])
def test_it_trains_and_is_restarted_with_plain(run, source):
    job = run(f"{source}pretrain()", 0, "--plain")
    assert sorted(path.name for path in job.folder.glob("trained-*")) == ["trained-0", "trained-1"]
    assert "on purpose" in job.log("fault")[0]["text"]


@pytest.mark.fault
def test_a_script_that_only_imports_it_completes(run):
    job = run(f"import os\n{BRIDGE}{MEGATRON_LM}open('converted-' + os.environ['RANK'], 'w').close()", 0)
    assert sorted(path.name for path in job.folder.glob("converted-*")) == ["converted-0", "converted-1"]


@pytest.mark.parametrize(
    ("bridge", "core", "is_bridge", "expected"),
    [
        ("0.6.0rc0+abc", "0.19.0rc0", True, None),
        ("0.10.0", "1.0.0", True, None),
        ("0.5.1", "0.19.0", True, Mentions("with Megatron Bridge 0.5.1")),
        ("0.6.0", "0.9.0", True, Mentions("with megatron-core 0.9.0")),
        ("0.5.1", "0.19.0", False, None),
        ("unknown", "", True, None),
    ],
)
def test_the_series_of_the_packages_in_use_decide(monkeypatch, bridge, core, is_bridge, expected):
    monkeypatch.setitem(sys.modules, "megatron.bridge.package_info", SimpleNamespace(__version__=bridge))
    monkeypatch.setitem(sys.modules, "megatron.core.package_info", SimpleNamespace(__version__=core))
    assert why_too_old(is_bridge=is_bridge) == expected
