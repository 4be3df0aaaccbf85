"""Looking up the mount of a path in a table in the kernel's format."""

from pathlib import Path

import pytest

from perdure.protocol.host.mounts import Mount, mount_of

TABLE = """\
/dev/vda / ext4 rw,relatime 0 0
filer:/scratch /scratch nfs4 rw,vers=4.2,hard,local_lock=none 0 0
filer:/a /scratch/my\\040job nfs rw,nolock 0 0
tmpfs /scratch/over tmpfs rw 0 0
/dev/vdb /scratch/over xfs rw 0 0
"""


@pytest.mark.parametrize(
    ("path", "at", "kind"),
    [
        ("/scratchy/x", "/", "ext4"),
        ("/scratch", "/scratch", "nfs4"),
        ("/scratch/my job/run", "/scratch/my job", "nfs"),
        ("/scratch/over/run", "/scratch/over", "xfs"),
    ],
)
def test_the_innermost_and_most_recent_mount_wins(path: str, at: str, kind: str, tmp_path: Path) -> None:
    (tmp_path / "mounts").write_text(TABLE)
    found = mount_of(Path(path), tmp_path / "mounts")
    assert found is not None
    assert (found.at, found.kind) == (Path(at), kind)


def test_the_real_mount_table_is_parsed(tmp_path: Path) -> None:
    assert isinstance(mount_of(tmp_path), Mount)
