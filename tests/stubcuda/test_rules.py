"""The stub follows its rules. If it ran every kernel at once, for example, the GPU tests would pass for no reason.

The tests without the marker `stub` use only torch's API. With `--real-gpus` they check the stub's model.
"""

import signal
import textwrap

import pytest

pytestmark = pytest.mark.slow

ON_TWO_RANKS = """
import datetime

def enter(rank):
    global store
    store = dist.FileStore("store", 2)
    store.set_timeout(datetime.timedelta(minutes=4))
    os.environ["LOCAL_RANK"] = str(rank)
    torch.cuda.set_device(own_gpu())
    dist.init_process_group("nccl", rank=rank, world_size=2, store=store, device_id=own_gpu())
    main(rank)

torch.multiprocessing.start_processes(enter, nprocs=2, start_method="fork")
"""


@pytest.fixture
def run_two_ranks(run_on_gpus):
    """Return a function that runs the `main(rank)` of a script in two processes with a process group."""
    return lambda source, **env: run_on_gpus(textwrap.dedent(source) + ON_TWO_RANKS, **env)


# ---- CUDA -----------------------------------------------------------------------------------------------------


def test_results_do_not_depend_on_the_hosts_threads(run_on_gpus, tmp_path):
    source = """
        import os

        threads = int(os.environ["THREADS"])
        torch.set_num_threads(threads)
        torch.manual_seed(0)
        rows = torch.randn(8, 1 << 18, device="cuda")
        with open(f"sums-{threads}", "w") as file:
            print([row.sum().item() for row in rows], file=file)
        """
    run_on_gpus(source, THREADS="1")
    run_on_gpus(source, THREADS="3")
    assert (tmp_path / "sums-1").read_text() == (tmp_path / "sums-3").read_text()


@pytest.mark.distinct_gpus
def test_devices_have_their_own_generators_and_memory(run_on_gpus):
    run_on_gpus(
        """
        torch.manual_seed(1)
        before = torch.cuda.get_rng_state(0)
        first = torch.rand(256, device=1)
        assert torch.equal(torch.cuda.get_rng_state(0), before)
        assert torch.rand(256, device=0).tolist() == first.tolist()
        assert torch.rand(256, device=1).tolist() != first.tolist()
        assert (torch.cuda.memory_allocated(0), torch.cuda.memory_allocated(1)) == (0, 1024)
        """
    )


def test_a_device_side_assertion_is_sticky_but_running_out_of_memory_is_not(run_on_gpus):
    run_on_gpus(
        """
        with pytest.raises(torch.OutOfMemoryError):
            torch.empty(1 << 40, device="cuda")
        one = torch.ones(1, device="cuda")
        assert one.item() == 1

        with pytest.raises(RuntimeError, match="device-side assert"):
            torch._assert_async(one < 0)
            torch.cuda.synchronize()
        with pytest.raises(RuntimeError, match="device-side assert"):
            torch.cuda.synchronize()
        """
    )


def test_operators_give_the_results_of_the_cpu(run_on_gpus):
    run_on_gpus(
        """
        def compute(device):
            torch.manual_seed(0)
            layer = torch.nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, dtype=torch.float64)
            layer.norm2 = torch.nn.RMSNorm(8, dtype=torch.float64)  # the stub has its own backward kernel for this
            torch.nn.init.normal_(layer.norm2.weight)
            layer.to(device)
            output = layer(torch.randn(3, 2, 8, dtype=torch.float64).to(device))
            output[output > 0].sum().backward()  # the mask makes the operator read from the device
            return [output.detach().cpu(), *(parameter.grad.cpu() for parameter in layer.parameters())]

        torch.testing.assert_close(compute("cuda"), compute("cpu"))
        """
    )


def test_a_graph_runs_only_when_replayed_and_another_thread_can_invalidate_its_capture(run_on_gpus):
    run_on_gpus(
        """
        import concurrent.futures

        count = torch.zeros(1, device="cuda").add_(1)
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            count.add_(1)
        assert count.item() == 1
        graph.replay()
        graph.replay()
        assert count.item() == 3

        event = torch.cuda.current_stream().record_event()
        with concurrent.futures.ThreadPoolExecutor() as other_thread:
            with torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode="thread_local"):
                count.add_(1)
                assert other_thread.submit(event.query).exception() is None
            with pytest.raises(RuntimeError, match="previous error during capture"):
                with torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode="global"):
                    count.add_(1)
                    other_thread.submit(event.query).exception()
        """
    )


# ---- expandable segments --------------------------------------------------------------------------------------

EXPANDABLE = "expandable_segments:True"


@pytest.mark.whole_gpu
def test_an_expandable_segment_grows_in_place_and_returns_its_memory(run_on_gpus):
    run_on_gpus(
        """
        def taken():
            return free_before - torch.cuda.mem_get_info()[0]

        def filled(value):
            return torch.full([size], value, dtype=torch.uint8).cuda()

        size = 40 << 20
        free_before, capacity = torch.cuda.mem_get_info()
        first, second, third = filled(1), filled(2), filled(3)
        assert [segment["is_expandable"] for segment in torch.cuda.memory_snapshot()] == [True]
        assert (second.data_ptr(), third.data_ptr()) == (first.data_ptr() + size, first.data_ptr() + 2 * size)
        assert taken() == torch.cuda.memory_reserved() == 3 * size

        gap = second.data_ptr()
        del second
        torch.cuda.empty_cache()
        assert taken() == 2 * size

        with pytest.raises(torch.OutOfMemoryError):
            torch.empty(capacity - size, dtype=torch.uint8, device="cuda")
        assert taken() == 2 * size

        second = filled(4)
        assert second.data_ptr() == gap
        assert [each[:: 1 << 20].cpu().unique().item() for each in (first, second, third)] == [1, 4, 3]
        del first, second, third
        torch.cuda.empty_cache()
        assert taken() == 0
        """,
        PYTORCH_CUDA_ALLOC_CONF=EXPANDABLE,
    )


@pytest.mark.stub
def test_another_process_cannot_receive_an_expandable_segment(run_on_gpus):
    run_on_gpus(
        """
        def main(rank):
            if rank == 0:
                sent = torch.ones(1, device="cuda")
                tensors.put(sent)
                assert has_tried.wait(240)
                return
            torch.empty(1, device="cuda")  # as Megatron's save worker does
            try:
                with pytest.raises(RuntimeError, match="pidfd_getfd: Operation not permitted"):
                    tensors.get()
            finally:
                has_tried.set()

        context = torch.multiprocessing.get_context("fork")
        tensors = context.SimpleQueue()
        has_tried = context.Event()
        torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")
        """,
        PYTORCH_CUDA_ALLOC_CONF=EXPANDABLE,
    )


# ---- the order of streams -------------------------------------------------------------------------------------

RACES = """
import ctypes

default, side = torch.cuda.current_stream(), torch.cuda.Stream()
pinned = torch.zeros(1, dtype=torch.int32).pin_memory()
flag = ctypes.c_int32.from_address(pinned.data_ptr())

def is_wrong(writer, reader, *, waits, other_kernels=0):
    # Both streams begin at once. The reader first has `other_kernels` to run.
    written, read, other = torch.zeros(3, 1, device="cuda")
    torch.cuda.synchronize()
    assert ctypes.CDLL("libcuda.so.1").cuStreamWaitValue32_v2(None, ctypes.byref(flag), flag.value + 1, 0) == 0
    side.wait_stream(default)
    with torch.cuda.stream(writer):
        written.fill_(1)
    if waits:
        reader.wait_stream(writer)
    with torch.cuda.stream(reader):
        for _ in range(other_kernels):
            other.add_(1)
        read.copy_(written)
    flag.value += 1
    torch.cuda.synchronize()
    return read.item() != 1

def count_wrong(*streams, **options):
    return sum(is_wrong(*streams, **options) for _ in range(100))
"""


@pytest.mark.stub
def test_the_fixed_order_of_streams_hides_a_missing_wait(run_on_gpus):
    run_on_gpus(RACES + "assert count_wrong(default, side, waits=False) == 0")


@pytest.mark.stub
def test_a_seeded_order_of_streams_shows_a_missing_wait_and_keeps_every_real_one(run_on_gpus, gpus):
    gpus.kernel_us = 100
    gpus.stream_seed = 1
    checks = """
        for writer, reader in [(default, side), (side, default)]:
            for other_kernels in (0, 2):
                assert count_wrong(writer, reader, waits=False, other_kernels=other_kernels) > 0
                assert count_wrong(writer, reader, waits=True, other_kernels=other_kernels) == 0
        """
    run_on_gpus(RACES + textwrap.dedent(checks))


# ---- NCCL -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("non_blocking", ["0", "1"])
def test_collectives_and_messages_give_true_results(run_two_ranks, non_blocking):
    run_two_ranks(
        """
        def main(rank):
            def mine():
                return torch.tensor([1.0, 2.0], device="cuda") + 10 * rank

            large = torch.full([1 << 20], rank + 1, dtype=torch.bfloat16, device="cuda")
            dist.all_reduce(large, dist.ReduceOp.AVG)
            assert (large == 1.5).all()

            output = torch.empty(4, device="cuda")
            dist.all_gather(list(output.chunk(2)), mine())
            assert output.tolist() == [1, 2, 11, 12]

            output = torch.empty(1, device="cuda")
            dist.reduce_scatter(output, list(mine().chunk(2)))
            assert output.item() == [12, 14][rank]

            dist.reduce_scatter(output, list(mine().chunk(2)), dist._make_nccl_premul_sum(0.5))
            assert output.item() == [6, 7][rank]

            output = torch.empty(2, device="cuda")
            dist.all_to_all(list(output.chunk(2)), list(mine().chunk(2)))
            assert output.tolist() == [[1, 11], [2, 12]][rank]

            messages = [dist.P2POp(dist.isend, mine(), 1 - rank), dist.P2POp(dist.irecv, output, 1 - rank)]
            for work in dist.batch_isend_irecv(messages):
                work.wait()
            assert output.tolist() == [[11, 12], [1, 2]][rank]

            output = mine()
            dist.broadcast(output, 1, group=dist.split_group(split_ranks=[[0, 1]]))
            assert output.tolist() == [11, 12]
            dist.destroy_process_group()
        """,
        TORCH_NCCL_USE_COMM_NONBLOCKING=non_blocking,
    )


def test_the_host_runs_ahead_of_a_stuck_collective_and_an_abort_ends_it_without_an_error(run_two_ranks):
    run_two_ranks(
        """
        def main(rank):
            value = torch.full([2], rank + 1.0, device="cuda")
            done = torch.zeros(1, device="cuda").add_(1)  # loading a kernel later could wait for the device
            dist.all_reduce(value)
            assert value.tolist() == [3, 3]
            if rank == 1:
                store.wait(["aborted"])
                dist.group.WORLD.abort()
                return

            dist.all_reduce(value)
            done.add_(1)
            assert not torch.cuda.current_stream().query()
            dist.group.WORLD.abort()
            store.set("aborted", "")
            assert done.item() == 2
            assert value.tolist() != [6, 6]
        """
    )


@pytest.mark.usefixtures("older_torch")
def test_an_open_group_holds_back_collectives_unless_they_have_a_single_rank(run_two_ranks):
    run_two_ranks(
        """
        def main(rank):
            alone, _ = dist.new_subgroups(1)
            one = torch.ones(1, device="cuda")
            copy = torch.zeros(1, device="cuda")
            total = torch.ones(1, device="cuda")
            dist.all_reduce(one.clone(), group=alone)

            backend = dist.group.WORLD._get_backend(torch.device("cuda"))
            backend._group_start()
            dist.all_reduce(total)
            dist.all_to_all_single(copy, one, group=alone)
            assert (total.item(), copy.item()) == (1, 1)
            backend._group_end()
            assert total.item() == 2
            dist.destroy_process_group()
        """,
        TORCH_NCCL_USE_COMM_NONBLOCKING="0",
    )


@pytest.mark.parametrize("has_own_hosts", [False, True])
def test_two_ranks_can_share_a_gpu_only_as_different_hosts(run_on_gpus, has_own_hosts):
    run_on_gpus(
        f"""
        def connect(rank):
            store = dist.FileStore("store", 2)
            dist.init_process_group("nccl", rank=rank, world_size=2, store=store, device_id=torch.device("cuda", 0))

        def main(rank):
            if not {has_own_hosts}:
                with pytest.raises(dist.DistBackendError, match="invalid usage"):
                    connect(rank)
                return
            os.environ["NCCL_HOSTID"] = f"host-{{rank}}"
            connect(rank)
            value = torch.ones(1, device="cuda")
            dist.all_reduce(value)
            assert value.item() == 2
            dist.destroy_process_group()

        torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")
        """
    )


@pytest.mark.whole_gpu
def test_a_communicator_holds_device_memory_outside_the_allocator_until_its_abort(run_on_gpus):
    run_on_gpus(
        """
        free_before, _ = torch.cuda.mem_get_info()
        init_alone(device_id=torch.device("cuda", 0))
        free_meanwhile, _ = torch.cuda.mem_get_info()
        assert free_meanwhile < free_before
        assert torch.cuda.memory_reserved() == 0
        dist.group.WORLD.abort()
        assert torch.cuda.mem_get_info()[0] > free_meanwhile
        """
    )


# ---- injected faults ------------------------------------------------------------------------------------------


@pytest.mark.stub
@pytest.mark.parametrize(("mode", "rethrow", "code"), [("1", "0", 0), ("3", "1", -signal.SIGABRT)])
@pytest.mark.usefixtures("older_torch")
def test_the_watchdog_aborts_the_communicator_or_ends_the_process(run_on_gpus, mode, rethrow, code):
    run_on_gpus(
        """
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        init_alone(device_id=torch.device("cuda", 0))
        machine.network_down()
        value = torch.ones(1, dtype=torch.uint8, device="cuda")
        dist.all_reduce(value)
        assert value.item() == 0x5A
        """,
        code=code,
        TORCH_NCCL_ASYNC_ERROR_HANDLING=mode,
        TORCH_NCCL_RETHROW_CUDA_ERRORS=rethrow,
        TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC="1",
    )


@pytest.mark.stub
@pytest.mark.usefixtures("older_torch")
def test_each_node_has_its_own_gpus_and_faults(run_on_gpus, gpus):
    run_on_gpus(
        """
        def main(rank):
            os.environ["PERDURE_NODE"] = f"node{rank}"
            store = dist.FileStore("store", 2)
            dist.init_process_group("nccl", rank=rank, world_size=2, store=store)
            value = torch.ones(1, device="cuda:0")
            dist.all_reduce(value)
            assert value.item() == 2
            dist.destroy_process_group()

            if rank == 0:
                store.wait(["lost"])
                assert value.item() == 2
                return
            machine.lost(0, node="node1")
            store.set("lost", "")
            with pytest.raises(RuntimeError, match="unknown error"):
                value.item()

        torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")
        """
    )
    assert sorted((call["node"], call["gpu"]) for call in gpus.calls("connect")) == [("node0", 0), ("node1", 0)]


@pytest.mark.stub
def test_a_gpu_can_miscompute_without_an_error(run_on_gpus):
    run_on_gpus(
        """
        ones = torch.ones(2, device="cuda")
        torch.cuda.synchronize()
        machine.miscomputes(os.getpid())
        assert (ones + ones).tolist() == [3, 2]
        machine.miscomputes(os.getpid(), on=False)
        assert (ones + ones).tolist() == [2, 2]
        """
    )
