"""Accepts torchrun's options for the ranks' log files and console output. `rank_logs.py` implements them."""

import argparse
import os
import re
from collections.abc import Mapping

from msgspec.structs import replace

from ...protocol.host.urls import URL_RULE, url_fix
from ...worker_runtime.agent.processes.rank_logs import EVERY_RANK, LogOptions
from .peer_options import PeerOption, refusal, set_setting

PREFIX_VARIABLE = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"


def streams(text: str) -> dict[int, int]:
    """Parse `3` or `0:1,1:2` into the chosen streams of each local rank."""
    if re.fullmatch(r"[0-3]", text):
        return {EVERY_RANK: int(text)}
    if not re.fullmatch(r"\d{1,9}:[0-3](,\d{1,9}:[0-3])*", text):
        rule = "0 (none), 1 (stdout), 2 (stderr), 3 (both), or a list such as 0:1,1:3 with one for each local rank"
        raise argparse.ArgumentTypeError(f"{text!r} is not {rule}")
    return {int(rank): int(bits) for rank, _, bits in (part.partition(":") for part in text.split(","))}


def local_ranks(text: str) -> frozenset[int]:
    try:
        return frozenset(map(int, text.split(","))) if text else frozenset()
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a list of local ranks, such as 0,1") from None


def strings(text: str) -> tuple[str, ...]:
    """Split `text` at commas. A doubled comma stands for a comma."""
    return tuple(part.replace("\0", ",") for part in text.replace(",,", "\0").split(","))


OPTIONS = (
    PeerOption("log-dir", str, "DIR", "Write the ranks' log files and error.json below DIR, in torchrun's layout."),
    PeerOption(
        "redirects",
        streams,
        "N",
        "Write the ranks' stdout (1), stderr (2) or both (3) to log files instead of the console. 0:1,1:3 chooses for "
        "each local rank.",
        aliases=("-r",),
    ),
    PeerOption("tee", streams, "N", "Like --redirects, but also show each line, with a prefix.", aliases=("-t",)),
    PeerOption("local-ranks-filter", local_ranks, "K,...", "Show only the output of these local ranks."),
    PeerOption("log-line-prefix-template"),
    PeerOption("duplicate-stdout-filters", strings),
    PeerOption("duplicate-stderr-filters", strings),
)


def apply(args: argparse.Namespace, environ: Mapping[str, str]) -> LogOptions:
    """Return the options for the ranks' output. Raises ConfigurationError if --log-dir cannot be a directory."""
    if args.log_dir == os.devnull:  # in torchrun, this switches all of the options off
        return LogOptions()
    if args.log_dir and (fix := url_fix(args.log_dir)):
        raise refusal(f"--log-dir {args.log_dir}", URL_RULE, fix)
    directory = os.path.abspath(os.path.expanduser(args.log_dir)) if args.log_dir else None
    if directory and (why := _why_not_writable(directory)):
        raise refusal(f"--log-dir {args.log_dir}", f"the directory must be writable: {why}", "choose another directory")
    options = LogOptions(
        directory,
        args.redirects or {},
        args.tee or {},
        args.local_ranks_filter or frozenset(),
        filters={"stdout": args.duplicate_stdout_filters or (), "stderr": args.duplicate_stderr_filters or ()},
    )
    if args.redirects is None and args.tee is None:  # --log-dir alone has always kept copies of the output
        set_setting(args, "monitor_process_logdir", directory, "--log-dir")
    template = args.log_line_prefix_template or environ.get(PREFIX_VARIABLE)
    return replace(options, prefix=template) if template else options


def _why_not_writable(directory: str) -> str:
    """Return why files cannot be created in or below `directory`, which may not exist yet; empty if they can."""
    while not os.path.exists(directory):
        directory = os.path.dirname(directory)
    if not os.path.isdir(directory):
        return f"{directory} is not a directory"
    return "" if os.access(directory, os.W_OK | os.X_OK) else f"{directory} is not writable for this user"
