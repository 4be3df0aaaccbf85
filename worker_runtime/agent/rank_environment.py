"""The environment variables that an agent gives to its ranks. `shared/environment_rules.py` has the rules.

Processes start with `base`, which is fixed once the first one has started, because the fork server can only replace a
process with the same environment. A resilient function may need more than that: its process will be reused, the program
was taken for an unmodified script, or a later controller has other settings. The rank then gets the rest with its rank
assignment, which is early enough because the NCCL variables are read when a process group is created.
"""

import json

from ...protocol.control.script_requests import IN_PROCESS, MEGATRON_UNTESTED, SCRIPT_SAVE
from ...protocol.frameworks import MAY_ATTACH
from ...protocol.log_events.job import GpusEvent, ThreadsEvent
from ...protocol.messages.log_line import LogLine
from ...protocol.run_files.editions import EDITION
from ...protocol.settings import Settings
from ..shared.environment_rules import TORCHRUN_DEFAULTS, describe_defaults, nccl_defaults, too_few_gpus
from ..shared.slurm_variables import SOURCES, find_sources
from ..shared.stderr import ROUTED_OUTPUT
from ..startup.kept_files import KEPT_CODE
from .options import AgentOptions
from .processes.rank_logs import ERROR_FILE


class RankEnvironment:
    """The environment of one agent's ranks."""

    def __init__(self, options: AgentOptions, token: str) -> None:
        self._options = options
        # As under torchrun: several processes on a machine would each use all of its cores.
        threads = {"OMP_NUM_THREADS": "1"} if options.slots > 1 else {}
        ours = {"PERDURE_TOKEN": token, "PERDURE_JOB": options.job, "PERDURE_NODE": options.node}
        ours["PERDURE_RUN_DIR"] = str(options.run_dir)
        if options.logs.has_streams or options.logs.shown:
            ours[ROUTED_OUTPUT] = "1"
        if options.may_attach:
            ours[MAY_ATTACH] = "1"
        self._common = {**threads, **options.environ, **ours}
        for name in (EDITION, KEPT_CODE, SOURCES):  # a rank of another job may have launched this one
            self._common.pop(name, None)
        if options.is_whole_step:
            self._common[SOURCES] = json.dumps(find_sources(options.environ, options.slots))
        if options.command[1:2] != ("-u",):
            # Python would hold back what it prints to a pipe, and lose it when the rank is killed.
            self._common.setdefault("PYTHONUNBUFFERED", "1")
        if not self._common.get("PYTHONHASHSEED"):
            # Scripts number their labels by the order of a set of strings, which must not change at a restart.
            self._common["PYTHONHASHSEED"] = "0"
        self._announced: dict[str, str] = {}
        self.is_scripts_save = False
        self.base = self._common
        """The environment with which processes are started."""

    def settle(self, settings: Settings) -> list[LogLine]:
        """Compute the ranks' common environment, `base`, before the first process starts. Return the lines to log."""
        options = self._options
        if options.is_unmodified or options.is_framework_detected:
            self.base = TORCHRUN_DEFAULTS | self._common
        else:
            self.base = self._common | nccl_defaults(options.environ, options.stack, settings)
        self.base[MEGATRON_UNTESTED] = "true"
        if not settings.megatron_untested:
            del self.base[MEGATRON_UNTESTED]
        if settings.restart_mode == "in_process":
            self.base[IN_PROCESS] = "true"
        lines: list[LogLine] = []
        if "OMP_NUM_THREADS" in self.base.keys() - options.environ.keys():
            text = "setting OMP_NUM_THREADS=1 for each rank; set this variable yourself to use more CPU threads"
            lines.append(LogLine.of(ThreadsEvent(text), once=True))
        if text := too_few_gpus(options.slots, options.gpus, options.first_index):
            lines.append(LogLine.of(GpusEvent(text, level="warning"), once=True))
        return lines

    def add(self, variables: dict[str, str]) -> None:
        """Set `variables` for all processes that start from now on."""
        self._common.update(variables)
        self.base.update(variables)

    def of_rank(self, local_rank: int, error_file: str) -> dict[str, str]:
        """Return the variables that torchrun's options and the script's `save` add to those of a rank assignment."""
        handled = ",".join(each.name for each in self._options.forwarded)
        variables = {"ROLE_NAME": self._options.role, ERROR_FILE: error_file, "TORCHELASTIC_SIGNALS_TO_HANDLE": handled}
        if self._options.virtual_local_rank:
            visible = self._options.environ.get("CUDA_VISIBLE_DEVICES")
            device = str(local_rank) if visible is None else "".join(visible.split(",")[local_rank:][:1]).strip()
            variables |= {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": device}
        return variables | ({SCRIPT_SAVE: "1"} if self.is_scripts_save else {})

    def for_round(self, settings: Settings, *, is_reusable: bool) -> tuple[dict[str, str], list[LogLine]]:
        """Return the variables that a round needs beyond `base`, and a line that lists all defaults if they are new."""
        options = self._options
        defaults = nccl_defaults(options.environ, options.stack, settings, is_reusable=is_reusable)
        missing = {name: value for name, value in defaults.items() if self.base.get(name) != value}
        if not defaults or defaults == self._announced:
            return missing, []
        self._announced = defaults
        return missing, [LogLine.of(describe_defaults(defaults, options.environ), once=True)]
