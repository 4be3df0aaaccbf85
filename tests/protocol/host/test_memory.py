"""Available memory on the machine and in cgroups v1 and v2."""

from pathlib import Path

from perdure.protocol.host.memory import AvailableMemory, MemoryGroup, memory_group, room

MOUNTS = """\
32 23 0:29 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
33 32 0:30 / /sys/fs/cgroup/cpu rw,relatime shared:9 - cgroup cgroup rw,cpu
36 32 0:33 / /sys/fs/cgroup/memory rw,relatime shared:9 master:1 - cgroup cgroup rw,memory
42 32 0:39 / /sys/fs/cgroup rw,relatime - cgroup2 cgroup2 rw
"""


def write_cgroup(folder: Path, **files: object) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (folder / name.replace("__", ".")).write_text(f"{content}\n")


def write_proc(root: Path, cgroup: str) -> Path:
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/meminfo").write_text("MemTotal: 9000 kB\nMemAvailable:    8000 kB\n")
    (root / "proc/self/cgroup").write_text(cgroup)
    (root / "proc/self/mountinfo").write_text(MOUNTS)
    return root


def test_available_memory_is_the_minimum_of_the_machine_and_its_cgroups(tmp_path: Path) -> None:
    assert room(write_proc(tmp_path / "bare", "")) == AvailableMemory(8000 << 10, "the machine (MemAvailable)")

    root = write_proc(tmp_path / "v2", "0::/job/rank\n")
    top = root / "sys/fs/cgroup"
    write_cgroup(
        top / "job", memory__max=1_000_000, memory__current=700_000, memory__stat="anon 1\ninactive_file 100000"
    )
    write_cgroup(top / "job/rank", memory__max="max", memory__current=5, memory__stat="inactive_file 0")
    found = room(root)
    assert found.nbytes == 400_000
    assert "job (limit 1,000,000 bytes)" in found.where

    root = write_proc(tmp_path / "v1", "4:memory:/job\n3:cpu:/job\n0::/\n")
    stat = "inactive_file 7\ntotal_inactive_file 50"
    top = root / "sys/fs/cgroup/memory"
    write_cgroup(top, memory__limit_in_bytes=9223372036854771712, memory__usage_in_bytes=1, memory__stat=stat)
    write_cgroup(top / "job", memory__limit_in_bytes=2000, memory__usage_in_bytes=1900, memory__stat=stat)
    assert room(root).nbytes == 150

    # In a container: the cgroup path is the host's, and the cgroup itself is mounted as the root.
    root = write_proc(tmp_path / "container", "0::/kubepods/pod7/c3\n")
    write_cgroup(root / "sys/fs/cgroup", memory__max=3000, memory__current=4000, memory__stat="inactive_file 0")
    assert room(root).nbytes == 0


def test_this_machine_has_available_memory() -> None:
    assert room().nbytes > 0


def test_a_container_sees_its_own_part_of_the_hierarchy(tmp_path: Path) -> None:
    root = write_proc(tmp_path, "0::/kubepods/pod7/c3/rank\n")
    top = root / "sys/fs/cgroup"
    (root / "proc/self/mountinfo").write_text("42 32 0:39 /kubepods/pod7/c3 /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n")
    write_cgroup(top / "rank")
    assert memory_group(root=root) == MemoryGroup(2, top / "rank", top)
    assert memory_group(1, root) is None, "there is no such process"


def test_active_page_cache_counts_as_free_if_it_is_clean(tmp_path: Path) -> None:
    root = write_proc(tmp_path, "0::/job\n")
    stat = "shmem 50\ninactive_file 10\nactive_file 700\nfile_dirty 30\nfile_writeback 5"
    write_cgroup(root / "sys/fs/cgroup/job", memory__max=900, memory__current=899, memory__stat=stat)
    assert (room(root).nbytes, room(root).total) == (676, 900)


def test_numa_nodes_that_are_gpu_memory_do_not_count(tmp_path: Path) -> None:
    root = write_proc(tmp_path, "")
    for index, (cpus, total, free, cached) in enumerate(
        [("0-71", 5000, 4000, 500), ("", 4000, 3000, 600), ("", 0, 0, 0)]
    ):
        sizes = {"MemTotal": total, "MemFree": free, "Inactive(file)": cached}
        meminfo = "".join(f"Node {index} {name}:  {size} kB\n" for name, size in sizes.items())
        write_cgroup(root / f"sys/devices/system/node/node{index}", cpulist=cpus, meminfo=meminfo)
    assert (room(root).nbytes, room(root).total) == (4400 << 10, 5000 << 10)

    (root / "proc/meminfo").write_text("MemTotal: 2000 kB\nMemAvailable: 1000 kB\n")  # a container's own
    assert room(root).nbytes == 1000 << 10
