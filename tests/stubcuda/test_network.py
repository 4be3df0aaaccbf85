"""The stub's faults of the network last, and reach the ranks that a test has chosen."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.stub]

RESTARTS = '''
import ctypes, time

nccl = ctypes.CDLL(None)
nccl.ncclGetLastError.restype = ctypes.c_char_p
FLOAT32, SUM = 7, 0

class UniqueId(ctypes.Structure):
    _fields_ = [("name", ctypes.c_char * 128)]

def await_outcome(comm, patience_s):
    """Return "ok", "waits", or the warning that goes with the communicator's error."""
    deadline = time.monotonic() + patience_s
    error = ctypes.c_int()
    while time.monotonic() < deadline:
        nccl.ncclCommGetAsyncError(comm, ctypes.byref(error))
        if error.value:
            return nccl.ncclGetLastError(None).decode()
        if torch.cuda.current_stream().query():
            return "ok"
        time.sleep(0.01)
    return "waits"

def main(rank):
    os.environ["PERDURE_NODE"] = f"n{rank}"
    value = torch.ones(1, device="cuda:0")
    address = ctypes.c_void_p(value.data_ptr())
    for name, fault in FAULTS.items():
        if rank == 0:
            fault()
        barrier.wait(60)
        comm = ctypes.c_void_p()
        assert nccl.ncclCommInitRank(ctypes.byref(comm), 3, UniqueId(name.encode()), rank) == 0
        assert nccl.ncclAllReduce(address, address, ctypes.c_size_t(1), FLOAT32, SUM, comm, None) == 0
        peers = EXPECTED[name]
        if rank in peers:
            warning = await_outcome(comm, 60)
            assert f"from peer 10.0.0.{peers[rank]}<" in warning and warning.endswith("hca mlx5_0"), (name, warning)
        elif peers:
            assert await_outcome(comm, 0.1) == "waits", name
        else:
            assert await_outcome(comm, 60) == "ok", name
        barrier.wait(60)
        nccl.ncclCommAbort(comm)
        barrier.wait(60)

barrier = torch.multiprocessing.get_context("fork").Barrier(3)
FAULTS = {
    "sender": lambda: machine.bad_path("n1", reports="sender"),
    "it lasts": lambda: None,
    "both": lambda: machine.bad_path("n1"),
    "first turn": lambda: machine.bad_path("n1", reports="turns"),
    "second turn": lambda: None,
    "hang": lambda: machine.bad_path("n1", reports="none"),
    "repaired": lambda: machine.bad_path("n1", on=False),
    "an earlier flap": lambda: machine.port_flaps("n1"),
    "another node": lambda: machine.bad_path("n3"),
    "port": lambda: machine.port_down("n2", reports="receiver"),
    "fabric": lambda: (machine.port_down("n2", on=False), machine.fabric_down(reports="sender")),
}
EXPECTED = dict.fromkeys(FAULTS, {}) | {  # for each rank that gets an error, the peer that it names
    "sender": {0: 1},
    "it lasts": {0: 1},
    "both": {0: 1, 1: 0},
    "first turn": {0: 1},
    "second turn": {1: 0},
    "hang": {None: None},
    "port": {2: 1},
    "fabric": {0: 1, 1: 2, 2: 0},
}
torch.multiprocessing.start_processes(main, nprocs=3, start_method="fork")
'''


def test_a_cut_lasts_until_its_repair_and_the_chosen_end_names_the_other(run_on_gpus, gpus):
    for number in range(3):
        gpus.connect(f"n{number}", f"10.0.0.{number}")
    run_on_gpus(RESTARTS)


def test_only_a_connected_node_sees_its_ports_beside_its_gpus(run_on_gpus, gpus):
    gpus.connect("n0", "10.0.0.1", link_downs=255)
    gpus.port_down("n0", 1)
    gpus.adapter_vanishes("n0", 2)
    source = """
        import pynvml
        from pathlib import Path

        pynvml.nvmlInit()
        assert pynvml.nvmlDeviceGetPciInfo(pynvml.nvmlDeviceGetHandleByIndex(1)).busId == "00000000:01:00.0"
        adapter = Path("/sys/class/infiniband/mlx5_1")
        assert sorted(os.listdir(adapter.parent)) == ["mlx5_0", "mlx5_1", "mlx5_3"]
        assert (adapter / "device").resolve().parent == Path("/sys/bus/pci/devices/0000:01:00.0").resolve().parent
        assert adapter.resolve().parents[1] == (Path("/sys/bus/pci/devices") / "0000:21:00.0").resolve()
        assert (adapter / "ports/1/state").read_text() == "1: DOWN\\n"
        assert (adapter / "ports/1/counters/link_downed").read_text() == "255\\n"
        """
    run_on_gpus(source, PERDURE_NODE="n0")
    run_on_gpus('assert "nodes" not in os.path.realpath("/sys/bus/pci/devices/0000:01:00.0")', PERDURE_NODE="n1")


SKIPPED_PORTS = """
import torch.distributed as dist

def main(rank):
    os.environ["PERDURE_NODE"] = f"n{rank}"
    for index in range(2):
        dist.init_process_group("nccl", f"file://{os.getcwd()}/store{index}", rank=rank, world_size=2)
        value = torch.ones(1, device="cuda:0")
        dist.all_reduce(value)
        assert value.item() == 2
        dist.destroy_process_group()
        machine.port_down("n1", on=False)

torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")
"""


def test_a_new_process_skips_a_dead_port_for_good(run_on_gpus, gpus):
    for number in range(2):
        gpus.connect(f"n{number}", f"10.0.0.{number}")
    gpus.port_down("n1")
    run_on_gpus(SKIPPED_PORTS)
    for node, ports in (("n0", gpus.gpus), ("n1", gpus.gpus - 1)):
        assert [call["ports"] for call in gpus.calls("connect", node=node)] == [ports, ports]
