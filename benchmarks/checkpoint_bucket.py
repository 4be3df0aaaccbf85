"""Measure checkpoints in a bucket, beside DCP with fsspec and a plain parallel transfer of the same bytes.

All sides use one MinIO server on loopback, in a private network namespace; it shares the CPUs with them. Install it
with `tests/s3/install.sh`, and s3fs with `tests/integrations/install.sh dcp-s3`. The stall is the duration of the call
of `async_save`, and the upload lasts from that call until the checkpoint is committed. The plain transfer is obstore's,
with 8 requests of 16 MiB at once and no checksum of its own. The first run of each side is not counted.
"""

import os
import socket
import sys
import tempfile
import time
import warnings
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

from harness import ENVIRONMENT, Row, argument_parser, isolate_network, parse_options, report

ROOT = Path(__file__).resolve().parents[1]
PART, TRANSFERS, TENSOR = 16 << 20, 8, 4 << 20
DCP, PLAIN = "DCP with fsspec", "plain transfer"


def library_times(library: Any, state: dict[str, Any], target: dict[str, Any], url: str) -> dict[str, float]:
    began = time.perf_counter()
    future = library.async_save(state, checkpoint_id=url)
    staged = time.perf_counter()
    future.result()
    saved = time.perf_counter()
    library.load(target, checkpoint_id=url)
    return {"stall": staged - began, "upload": saved - began, "restore": time.perf_counter() - saved}


def plain_times(store: Any, source: memoryview, target: memoryview, key: str) -> dict[str, float]:
    def read(at: int) -> None:
        target[at : at + PART] = memoryview(store.get_range(key, start=at, length=min(PART, len(target) - at)))

    began = time.perf_counter()
    parts = (source[at : at + PART] for at in range(0, len(source), PART))
    store.put(key, parts, chunk_size=PART, max_concurrency=TRANSFERS)
    saved = time.perf_counter()
    with ThreadPoolExecutor(TRANSFERS) as threads:
        list(threads.map(read, range(0, len(target), PART)))
    return {"upload": saved - began, "restore": time.perf_counter() - saved}


def measure(bucket: Any, mib: int, runs: int) -> list[Row]:
    torch, store = import_module("torch"), import_module("obstore.store").from_url(bucket.url)
    libraries = {"ours": import_module("perdure.checkpoint_io"), DCP: import_module("torch.distributed.checkpoint")}
    source, target = torch.randn(mib << 18), torch.zeros(mib << 18)
    states = [{f"w{n}": part.clone() for n, part in enumerate(each.split(TENSOR // 4))} for each in (source, target)]
    views = [each.numpy().data.cast("B") for each in (source, target)]
    found: dict[tuple[str, str], list[float]] = defaultdict(list)
    for run in range(runs + 1):
        times = {PLAIN: plain_times(store, views[0], views[1], f"plain-{run}")}
        for number, (side, library) in enumerate(libraries.items()):
            for each in states[1].values():
                each.zero_()
            times[side] = library_times(library, states[0], states[1], f"{bucket.url}/{number}-{run}")
            assert all(map(torch.equal, states[0].values(), states[1].values())), f"{side} has restored other data"
        store.delete(bucket.keys())
        for side, metrics in times.items() if run else ():
            for metric, seconds in metrics.items():
                found[side, metric].append(1000 * seconds)
    import_module("perdure.checkpoint_io.api.drop_in").close()
    pairs = sorted((metric, side) for side, metric in found if side != "ours")
    return [Row(f"{mib} MiB", metric, "ms", found["ours", metric], found[side, metric], side) for metric, side in pairs]


def main() -> None:
    parser = argument_parser(__doc__ or "")
    parser.add_argument("--mib", type=int, default=256, help="the size of the state")
    parser.add_argument("--runs", type=int, default=7)
    options = parse_options(parser, mib=32, runs=1)
    isolate_network()
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        sys.exit("this benchmark needs a network namespace, which keeps its S3 clients on loopback")
    sys.path[:0] = [str(ROOT / "tests" / "s3"), str(ROOT / "build" / "packages" / "dcp-s3")]
    s3 = import_module("server")
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory(prefix="perdure-bench-") as folder, closing(s3.Server(Path(folder))) as server:
        for name in [name for name in os.environ if name.upper().startswith(s3.FOREIGN)]:
            del os.environ[name]
        os.environ.update(ENVIRONMENT | s3.environment(server.endpoint))
        rows = measure(s3.Bucket(server), options.mib, options.runs)
    report("checkpoint_bucket", rows, options.json)


if __name__ == "__main__":
    main()
