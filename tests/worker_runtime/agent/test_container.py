"""The loss of a container's files is certain only if a scheduler removes it when the agent exits."""

from functools import partial

import pytest

from perdure.protocol.host.mounts import mount_of
from perdure.worker_runtime.agent import container
from perdure.worker_runtime.agent.container import find_container, is_in_container

POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}
TASK = {"SLURM_JOB_ID": "7", "SLURM_TASK_PID": "500"}


@pytest.fixture
def mount_root(tmp_path, monkeypatch):
    def mount(source, kind):
        (tmp_path / "mountinfo").write_text(f"9 8 0:1 {source} / rw - {kind} none rw\n10 9 0:2 /a /b rw - nfs s rw\n")
        (tmp_path / "mounts").write_text(f"none / {kind} rw 0 0\nserver {tmp_path}/volume nfs rw 0 0\n")
        monkeypatch.setattr(container, "MOUNTINFO", tmp_path / "mountinfo")
        monkeypatch.setattr(container, "mount_of", partial(mount_of, table=tmp_path / "mounts"))

    return mount


@pytest.mark.parametrize(
    ("environ", "pid", "source", "kind", "ends_with_agent"),
    [
        (POD, 1, "/", "overlay", True),
        (POD, 500, "/", "btrfs", False),
        (TASK, 500, "/enroot/pyxis_7.0", "ext4", True),
        (TASK, 500, "/enroot/pyxis_7_7.0", "ext4", True),
        (TASK, 501, "/enroot/pyxis_7.0", "ext4", False),
        (TASK | {container.CONTAINER_SAVE: "/image.sqsh"}, 500, "/enroot/pyxis_7.0", "ext4", False),
        (TASK, 500, "/enroot/pyxis_7_named", "ext4", False),
        (TASK, 500, "/", "fuse.fuse-overlayfs", False),
        (TASK, 500, "/", "ext4", None),
        ({}, 1, "/", "overlay", None),
    ],
)
def test_which_containers_end_with_the_agent(mount_root, environ, pid, source, kind, ends_with_agent):
    mount_root(source, kind)
    found = find_container(environ, pid)
    assert (found and found.ends_with_agent) is ends_with_agent


@pytest.mark.parametrize(
    ("environ", "source", "kind", "is_per_host"),
    [
        (TASK, "/enroot/pyxis_7.0", "ext4", True),
        (TASK, "/enroot/pyxis_named", "tmpfs", True),
        (TASK | {container.CONTAINER_IMAGE: "/image.sqsh"}, "/", "fuse.fuse-overlayfs", True),
        (TASK, "/enroot/pyxis_named", "lustre", False),
        (TASK, "/enroot/pyxis_7.0", "nfs4", False),
        (TASK, "/", "overlay", False),
        (POD, "/", "overlay", False),
    ],
)
def test_which_containers_no_other_host_sees(mount_root, environ, source, kind, is_per_host):
    mount_root(source, kind)
    assert find_container(environ, 1).is_per_host is is_per_host


def test_a_link_to_a_volume_leaves_the_container(mount_root, tmp_path):
    mount_root("/", "overlay")
    (tmp_path / "link").symlink_to("volume")
    assert [is_in_container(f"{tmp_path}/{name}/new") for name in ("volume", "link", "image")] == [False, False, True]
