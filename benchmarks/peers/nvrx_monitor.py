"""Runs nvidia-resiliency-ext's monitor process for one rank, without its launcher."""

import argparse
import multiprocessing
import signal

from nvidia_resiliency_ext.fault_tolerance import FaultToleranceConfig
from nvidia_resiliency_ext.fault_tolerance.rank_monitor_server import RankMonitorServer


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--socket", required=True)
    parser.add_argument("--limit", type=float, default=3600.0, help="timeout in seconds, in and outside of sections")
    parser.add_argument("--interval", type=float, default=5.0, help="polling interval in seconds (library default: 5)")
    options = parser.parse_args()
    config = FaultToleranceConfig(
        rank_section_timeouts={**dict.fromkeys(("setup", "step", "checkpointing"), options.limit), "peer": 3600.0},
        rank_out_of_section_timeout=options.limit,
        initial_rank_heartbeat_timeout=None,
        workload_check_interval=options.interval,
        rank_termination_signal=signal.SIGURG,  # ignored by default, so one process can hang many times
        enable_nic_monitor=False,
    )
    RankMonitorServer.run(config, options.socket, multiprocessing.Event(), False)


if __name__ == "__main__":
    main()
