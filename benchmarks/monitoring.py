"""Compare restart time and step time with metrics, notifications and a viewer switched on, and with all of them off.

A job with monitoring is scraped once per second, has a client that never sends its request, notifies a webhook that
never answers and a command, and is watched by `perdure status --watch`. The history is always recorded.
"""

import argparse
import contextlib
import socket
import statistics
import sys
import threading
import urllib.request
from collections.abc import Iterator
from functools import partial

import systems
from harness import (
    PEERS,
    PERDURE,
    BenchmarkFailed,
    Job,
    Row,
    argument_parser,
    free_port,
    in_turns,
    parse_options,
    report,
)


@contextlib.contextmanager
def scraping(port: int) -> Iterator[None]:
    done, scrapes = threading.Event(), list[bytes]()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def scrape() -> None:
        while not done.is_set():
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):  # the idle client
                with opener.open(f"http://127.0.0.1:{port}/metrics", timeout=5) as response:
                    scrapes.append(response.read())
                done.wait(0.9)
            done.wait(0.1)

    thread = threading.Thread(target=scrape)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    if not scrapes:
        raise BenchmarkFailed("the job served no metrics")


def measure(options: argparse.Namespace, found: dict[str, list[float]], *, is_on: bool) -> None:
    """Run one job, and add its figures to `found`. The first round only warms up."""
    faults = options.faults + 1
    with Job() as job, socket.create_server(("127.0.0.1", 0)) as webhook, contextlib.ExitStack() as stack:
        run_dir, port = job.folder / "run", free_port()
        settings = ["--nproc=2", f"--run-dir={run_dir}", "--granularity=rank"]
        if is_on:
            settings += [f"--metrics-port={port}", "--notify-webhook=env:HOOK", "--notify-command=cat"]
            settings += ["--notify-interval=1"]
            stack.enter_context(scraping(port))
        worker = [str(PEERS / "monitoring_worker.py"), f"--events={job.events_file}", f"--faults={faults}"]
        command = [*PERDURE, "run", *settings, "--", sys.executable, *worker, f"--seconds={options.seconds}"]
        job.essential.append(job.start(command, HOOK=f"http://127.0.0.1:{webhook.getsockname()[1]}/", no_proxy="*"))
        if is_on:
            job.wait_for("first round", lambda: bool(job.events("enter")), systems.START_S)
            job.start([*PERDURE, "status", "--watch", str(run_dir)])
        recoveries = systems.recoveries(job, systems.Scenario(2, "exception", faults, 0, "default"))
        found["restart"] += [each.enter_ms for each in recoveries[1:]]
        found["step"] += [each["step_ms"] for each in job.events("fault")[1:]]
        job.wait_for_end(systems.END_S)


def main() -> int:
    parser = argument_parser("Compare restart time and step time with monitoring on and off.")
    parser.add_argument("--jobs", type=int, default=3, help="jobs per side")
    parser.add_argument("--faults", type=int, default=6, help="measured faults per job")
    parser.add_argument("--seconds", type=float, default=4.3, help="seconds of training before each fault")
    options = parse_options(parser, jobs=1, faults=4, seconds=2.3)
    on, off = ({"restart": list[float](), "step": list[float]()} for _ in range(2))
    in_turns([partial(measure, options, on, is_on=True), partial(measure, options, off, is_on=False)], options.jobs)
    rows = [Row("monitoring on, ranks=2", name, "ms", on[name], off[name], "monitoring off") for name in on]
    change = {name: round(statistics.median(on[name]) - statistics.median(off[name]), 3) for name in on}
    noise = {name: round(statistics.pstdev(off[name]), 3) for name in off}
    report("monitoring", rows, options.json, change_ms=change, standard_deviation_when_off_ms=noise)
    return 0


if __name__ == "__main__":
    sys.exit(main())
