"""Processes are killed at every stage of a checkpoint, and the job must resume correctly."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ..harness import KITS, Job
from ..saving_jobs import (
    INTERVAL,
    LONG_S,
    assert_good,
    newest_saved,
    train,
    verified,
    wait_reached,
)

Kill = tuple[str, str, tuple[str, ...], bool, str]
"""Program, audit event, substrings of the path, whether to match a rename's destination, and the kill's target."""

WRITER: dict[str, Kill] = {
    "folder is made": ("writer", "os.mkdir", ("saving",), False, "itself"),
    "data is opened": ("writer", "open", ("__1_0.distcp",), False, "itself"),
    "data is opened, rank": ("writer", "open", ("__1_0.distcp",), False, "parent"),
    "data is renamed": ("writer", "os.rename", ("__0_0.distcp",), True, "parent"),
    "data is renamed, all": ("writer", "os.rename", ("__1_0.distcp",), True, "ranks"),
    "values are renamed": ("writer", "os.rename", ("_1.distcp",), True, "itself"),
    "sidecar is opened": ("writer", "open", (".shard",), False, "parent"),
    "sidecar is renamed": ("writer", "os.rename", ("__0.shard",), True, "parent"),
    "sidecar is renamed, all": ("writer", "os.rename", ("__1.shard",), True, "ranks"),
}
DAEMON: dict[str, Kill] = {
    "metadata is opened": ("daemon", "open", ("saving_", "metadata"), False, "controller"),
    "metadata is renamed": ("daemon", "os.rename", ("/.metadata",), True, "itself"),
    "mcore is renamed": ("daemon", "os.rename", ("/metadata.json",), True, "controller"),
    "manifest is renamed": ("daemon", "os.rename", ("/manifest.json",), True, "itself"),
    "manifest is renamed, controller": ("daemon", "os.rename", ("/manifest.json",), True, "controller"),
    "folder is renamed": ("daemon", "os.rename", ("saving_",), False, "itself"),
    "folder is renamed, controller": ("daemon", "os.rename", ("saving_",), False, "controller"),
    "tracker is renamed": ("daemon", "os.rename", ("latest_checkpointed",), True, "itself"),
    "tracker is renamed, controller": ("daemon", "os.rename", ("latest_checkpointed",), True, "controller"),
    "old save is pruned": ("daemon", "os.rename", (".trash-",), True, "itself"),
    "old save is deleted, controller": ("daemon", "os.rmdir", (".trash-",), False, "controller"),
}


def injected(folder: Path, kills: dict[str, Kill]) -> dict[str, str]:
    """Return the environment that injects `kills` into the test's first job."""
    plan: list[dict[str, Any]] = []
    for name, (program, event, parts, to, victim) in kills.items():
        after = plan[-1]["name"] if plan else ""
        plan.append(
            {
                "name": name,
                "after": after,
                "program": program,
                "event": event,
                "parts": parts,
                "to": to,
                "victim": victim,
                "endpoint": str(folder / "job0" / "run" / "endpoint.json"),
                "saves": str(folder / "saves"),
            }
        )
    described = folder / "kills.json"
    described.write_text(json.dumps(plan))
    return {"PYTHONPATH": f"{KITS}{os.pathsep}{KITS / 'injected'}", "FAULTS_KILLS": str(described)}


def wait_kill(job: Job, name: str) -> None:
    job.wait_for(lambda: (job.folder / f"done-{name}").exists(), f"the kill when {name}", LONG_S)


@pytest.mark.timeout(300)
def test_kills_while_shards_are_written(launch: Callable[..., Job], tmp_path: Path) -> None:
    """The writer, its rank or all ranks are killed at nine points of writing a shard."""
    source = "train_and_save(patience_s=6)"  # a kill loses two intervals if the trainer overtakes a slow commit
    job = train(launch, tmp_path / "saves", source, env=injected(tmp_path, WRITER), most_recent_k=2, respawn=True)
    for name in WRITER:
        wait_kill(job, name)
    since = newest_saved(job, 1 << 30)
    wait_reached(job, tmp_path / "saves", since + 2 * INTERVAL)
    assert job.finish(LONG_S) == 0
    assert_good(job)
    assert len(job.rounds()) >= 1 + sum(each[-1] != "itself" for each in WRITER.values())
    verified(tmp_path / "saves")


@pytest.mark.timeout(300)
def test_kills_while_a_checkpoint_is_committed(launch: Callable[..., Job], tmp_path: Path) -> None:
    """The checkpoint daemon or the controller is killed at eleven points, from the last shard to pruning."""
    env = injected(tmp_path, DAEMON)
    job = train(launch, tmp_path / "saves", env=env, most_recent_k=2, nodes=("n0", "n1"), nproc=1)
    for name, each in DAEMON.items():
        wait_kill(job, name)
        if each[-1] == "controller":
            assert job.controller is not None
            job.controller.wait(LONG_S)
            job.start_controller()
    since = newest_saved(job, 1 << 30)
    wait_reached(job, tmp_path / "saves", since + 2 * INTERVAL)
    assert list(job.rounds()) == [0], "training was restarted"
    assert job.finish(LONG_S) == 0
    verified(tmp_path / "saves")
