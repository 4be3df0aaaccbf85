"""What a hot spare does while it waits. `tests/faults/restarts/test_spare_preparation.py` has a real job."""

import os
import sys
from pathlib import Path
from queue import Empty, SimpleQueue
from types import SimpleNamespace

import msgspec
import pytest

from perdure.checkpoint_io.saving.writer_client import EarlyWriter
from perdure.protocol.host.children import has_ended, kill
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.names import RESERVE
from perdure.worker_runtime.rank.preloading import first_uses, preparation
from perdure.worker_runtime.rank.preloading.first_uses import FirstUses, surroundings
from perdure.worker_runtime.shared.late_imports import LATE_MODULES
from perdure.worker_runtime.shared.torchrun_variables import SPARE


@pytest.mark.parametrize(("count", "fails"), [(1, False), (3, False), (1, True)])
def test_a_spare_imports_until_it_gets_an_order(monkeypatch, count, fails):
    imported = []
    orders = SimpleQueue()

    def import_module(name):
        imported.append(name)
        if len(imported) == count:
            orders.put("enter")
        if fails:
            raise ImportError(name)

    monkeypatch.setattr(preparation, "import_module", import_module)
    monkeypatch.setattr(preparation, "IDLE_S", 0)
    monkeypatch.setitem(sys.modules, "torch", sys.modules.get("torch"))
    monkeypatch.setenv(SPARE, "1")
    monkeypatch.delenv("PERDURE_RUN_DIR", raising=False)
    assert preparation.Preparation(-1).await_order(orders) == "enter"
    assert imported == list(LATE_MODULES[:count])


@pytest.mark.parametrize("has_trained", [False, True])
def test_the_replacement_of_a_rank_prepares_once_it_is_a_spare(monkeypatch, has_trained):
    monkeypatch.setitem(sys.modules, "torch", sys.modules.get("torch"))
    monkeypatch.delenv(SPARE, raising=False)
    monkeypatch.delenv("PERDURE_RUN_DIR", raising=False)
    imported = []
    monkeypatch.setattr(preparation, "import_module", imported.append)
    answers = [Enter(1, RESERVE, 2, 0, 1, "", 0, "job"), "enter"]

    def get(timeout=None):
        if timeout is not None and not imported:
            raise Empty
        return answers.pop(0)

    process = preparation.Preparation(-1)
    if has_trained:
        process.end()
    while answers:
        process.await_order(SimpleNamespace(get=get))
    assert bool(imported) != has_trained


def test_a_spare_imports_none_of_the_users_modules(monkeypatch, tmp_path):
    imported = []
    (tmp_path / "tabnanny.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(preparation, "import_module", imported.append)
    for name in ("tabnanny", "iniconfig", "wave", "_struct", "torch.fx"):
        preparation._import_library(name)
    assert imported == ["wave", "_struct", "torch.fx"]


def test_a_stored_report_opens_and_is_only_touched_if_nothing_has_changed(monkeypatch, tmp_path):
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path))
    stored = Path(__file__).parents[2] / "stored" / "first-uses-1.json"
    report = msgspec.json.decode(stored.read_bytes(), type=FirstUses)
    assert report == FirstUses(modules=("torch._dynamo", "wave"), has_writer=True, gpu=7)
    path = tmp_path / "first-uses.json"
    first_uses._write(report)
    os.utime(path, (0, 0))
    before = path.stat()
    first_uses._write(report)
    assert path.stat().st_ino == before.st_ino
    assert path.stat().st_mtime > before.st_mtime


@pytest.mark.parametrize(("ranks_gpu", "local_rank", "created"), [(0, 0, [0]), (1, 2, [2]), (0, 2, []), (1, 4, [])])
def test_a_context_is_created_only_on_a_gpu_that_the_trainer_will_use(monkeypatch, ranks_gpu, local_rank, created):
    contexts = []
    cuda = SimpleNamespace(device_count=lambda: 4, synchronize=contexts.append)
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(cuda=cuda))
    monkeypatch.setenv("LOCAL_RANK", str(local_rank))
    preparation._create_context(ranks_gpu)
    assert contexts == created


@pytest.mark.parametrize("variable", ["AWS_PROFILE", "PERDURE_SIGNING_KEY", "CUDA_VISIBLE_DEVICES"])
def test_only_the_variables_of_a_rank_assignment_may_change_unnoticed(monkeypatch, variable):
    before = surroundings()
    monkeypatch.setenv("RANK", "5")
    monkeypatch.setenv("PERDURE_ROUND", "3")
    assert surroundings() == before
    monkeypatch.setenv(variable, "another")
    assert surroundings() != before


@pytest.mark.parametrize("has_died", [False, True])
def test_an_early_writer_that_is_dead_or_has_inherited_other_settings_is_not_used(has_died):
    early = EarlyWriter()
    early.start(-1, still_fits=lambda: has_died)
    child = early._child
    if has_died:
        kill(child.pidfd)
        assert has_ended(child.pidfd, 60)
    assert early.take(-1) is None
    assert not os.path.exists(f"/proc/{child.pid}")
