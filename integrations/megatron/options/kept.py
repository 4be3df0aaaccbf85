"""Lets every start of an edition train with the options of its first round, although a YAML file or a listing changes.

1. The first round of each call of `pretrain()` records the options that are equal on all ranks. They are read as the
   script has built them. What Megatron derives in its set-up, or the launcher or an operator changes, comes later.
2. A later process puts them back when it calls `pretrain()`, because the job's settings follow from them. Each round
   does that again, for a hot spare that is older than the record, and for a node with a run directory of its own.
3. The ranks decide together about the data, because each checks only a share of its files.
4. What cannot be put back is recorded anew; see `built.py`. So is data that has moved.
5. A requeue whose script has another command line records all options anew. A restart does not, because some ranks
   may still have their processes.

The ranks compare through the round's store, and before Megatron starts. With other parallel sizes, they would hang in a
collective.
"""

import hashlib
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from ....protocol.host.text import first_few
from ....protocol.run_files.editions import Edition, edition_of_process
from ....worker_runtime import Round
from ....worker_runtime.training.exchange import Exchange
from ....worker_runtime.training.runtime_notes import report_warning
from ..checkpoints.job_save import ConfigurationMismatch
from ..checkpoints.origin import Origin
from .built import BuiltOptions, is_data
from .command_line import CommandLine
from .paths import Sizes, find_moved, has_files, measure, possible_paths, with_paths
from .record import Digests, Record, delete_record, read_record, write_record
from .selection import DATA, WORKERS
from .values import Values

NAMES_SHOWN = 10
COMMAND = "command line"
GENERATION = "generation"
"""These two stand among the options' names while the ranks compare them."""
ADVICE = "`perdure reload` applies an edit, and keep_code=false turns this off"


class _Report(msgspec.Struct, frozen=True):
    """What a rank brings to a round. is_settled: the record is of this attempt, and the rank has all of its values."""

    record: Record
    is_settled: bool


class KeptOptions:
    """The record of the running call of `pretrain()`, or of the next one."""

    def __init__(self) -> None:
        self._call = 0
        self._record = Record()
        self._earlier_names: set[str] = set()
        """The options that all ranks had in common in the previous call."""
        self._replaced: dict[str, tuple[Any, Any]] = {}
        """See `BuiltOptions.replaced`."""
        self._before_set_up: Values = {}
        self._derived: Values = {}
        """What Megatron has changed in earlier calls. A reused configuration has that, but not in a new process."""

    def put_back(self, options: BuiltOptions) -> None:
        """Apply what needs no other rank. A call that the job has finished has no round, so only `settle` refuses."""
        edition = edition_of_process()
        if edition is None:
            return
        self._read(edition)
        if not self._has_other_command:
            with suppress(ConfigurationMismatch, OSError):
                options.put_back(self._record, edition, self._derived_names(options))
        self._replaced |= options.replaced

    def settle(self, options: BuiltOptions, round: Round, digests: Callable[[], Digests]) -> None:
        """Give all ranks the recorded options. This is a collective call. Raises ConfigurationMismatch."""
        edition = edition_of_process()
        if edition is None:
            return
        self._read(edition)
        if self._has_other_command and self._record.attempt != round.attempt_id:
            report_warning("the script's command line has changed, so the job takes the script's present options")
            self._record = Record(revision=self._record.revision)
        ignored = self._derived_names(options)
        left = options.put_back(self._record, edition, ignored)
        exchange = Exchange(round, "options")
        own = _Report(self._record, is_settled=self._record.attempt == round.attempt_id and not left)
        reports = [msgspec.json.decode(each, type=_Report) for each in exchange.distinct(msgspec.json.encode(own))]
        if len(reports) > 1 or not own.is_settled:
            self._record = max((report.record for report in reports), key=lambda record: record.recency)
            left = options.put_back(self._record, edition, ignored)
            data = [name for name in left if is_data(name, self._record)]
            self._put_back_data(options, data, edition, round, exchange)
            _warn_of_left([name for name in left if name not in data])
            self._revise(options, digests, edition, round, exchange)
        self._replaced |= options.replaced
        _warn_of_replaced(self._replaced)
        self._before_set_up = options.read()

    def with_first_digests(self, origin: Origin) -> Origin:
        """Return the round's origin as if no file had moved. Otherwise the job would decline its own checkpoints."""
        digests = self._record.digests
        if digests is None:
            return origin
        return replace(origin, recipe=digests.recipe, data=digests.data)

    def discard_call(self) -> None:
        """Delete the record of a call whose training has finished."""
        if (edition := edition_of_process()) is not None:
            delete_record(edition, self._call)

    def end_call(self, options: BuiltOptions) -> None:
        """Go on to the next call. options: those that Megatron has used."""
        before = self._before_set_up
        if before:
            self._derived |= {name: value for name, value in options.read().items() if before.get(name) != value}
        self._call += 1
        self._earlier_names = set(self._record.values)
        self._record = Record()
        self._replaced = {}
        self._before_set_up = {}

    def _read(self, edition: Edition) -> None:
        self._record = max(self._record, read_record(edition, self._call), key=lambda record: record.recency)

    @property
    def _has_other_command(self) -> bool:
        return self._record.command not in ("", CommandLine.digest)

    def _derived_names(self, options: BuiltOptions) -> set[str]:
        own = options.read() if self._derived else {}
        return {name for name, value in self._derived.items() if name in own and own[name] == value}

    def _put_back_data(
        self, options: BuiltOptions, differing: list[str], edition: Edition, round: Round, exchange: Exchange
    ) -> None:
        """differing: the options whose data is not the recorded one on this rank."""
        record = self._record
        names = [name for name in record.values if is_data(name, record)]
        if not names:
            return
        is_needed = exchange.distinct(b"differs" if differing else b"")
        if not is_needed:
            return
        own = options.read()
        files = {path: sizes for path in possible_paths(record.values, names) if (sizes := record.files.get(path))}
        # Every rank checks at least one path, because the files may be on the nodes' own disks.
        share = list(files)[round.rank % len(files) :: round.world_size]
        is_gone = exchange.distinct(b"" if all(has_files(path, files[path]) for path in share) else b"gone")
        values = record.values
        if is_gone:
            moved = _agree_on_moves(files, own, exchange, has_other_data=bool(differing))
            values = {name: with_paths(name, values[name], lambda path: moved.get(path, path)) for name in names}
            if round.rank == 0 and (example := next((path for path in moved if moved[path] != path), None)):
                report_warning(
                    f"the job's data has moved, such as {example} to {moved[example]}. The files have the same names "
                    "and sizes, so the job continues with them"
                )
        for name in names:
            if name in own and own[name] != values[name]:
                options.write(name, own[name], values, edition)

    def _revise(
        self, options: BuiltOptions, digests: Callable[[], Digests], edition: Edition, round: Round, exchange: Exchange
    ) -> None:
        """Record the options that the ranks now have in common."""
        earlier = self._record
        ignored = self._derived_names(options)
        own = {name: value for name, value in options.read().items() if name not in ignored}
        if earlier.values:  # another option may be equal only by chance, or because the world has shrunk
            own = {name: value for name, value in own.items() if name in earlier.values}
        process = {COMMAND: CommandLine.digest, GENERATION: os.environ.get("PERDURE_GENERATION")}
        unequal, lacking = _compare(own | process, round, exchange)
        if not earlier.values and GENERATION in unequal:
            self._refuse_mixed(unequal)
        data = b""
        if round.rank == 0:
            excluded = unequal | lacking
            values = _without_workers({name: value for name, value in own.items() if name not in excluded})
            record = Record(
                values=values,
                files=_files_in(values, earlier.files),
                command="" if COMMAND in unequal else CommandLine.digest,
                attempt=round.attempt_id,
                world_size=options.world_size,
                revision=earlier.revision + 1,
                digests=earlier.digests if earlier.world_size == options.world_size else digests(),
            )
            write_record(edition, self._call, record)
            data = msgspec.json.encode(record)
        (data,) = exchange.distinct(data)
        self._record = msgspec.json.decode(data, type=Record)
        if exchange.is_first(f"node {os.environ.get('PERDURE_NODE')}"):
            write_record(edition, self._call, self._record)

    def _refuse_mixed(self, unequal: set[str]) -> None:
        """Refuse the first round of a later call, if a restart has brought in processes that have read an edit."""
        if names := sorted(unequal & self._earlier_names):
            raise ConfigurationMismatch(
                f"the job's processes have built different values of {first_few(names, NAMES_SHOWN)} for call "
                f"{self._call + 1} of pretrain(), because a restart has replaced some of them. Launch the job again "
                "to continue with the script's present options"
            )


KEPT_OPTIONS = KeptOptions()


def _compare(own: Values, round: Round, exchange: Exchange) -> tuple[set[str], set[str]]:
    """Return the names in rank 0's values that have another value on some rank, and those that some rank lacks."""
    digests = {name: hashlib.sha256(msgspec.json.encode(value)).hexdigest()[:16] for name, value in own.items()}
    (data,) = exchange.distinct(msgspec.json.encode(digests) if round.rank == 0 else b"")
    first = msgspec.json.decode(data, type=dict[str, str])
    findings = {name: name in digests for name in first if digests.get(name) != first[name]}
    unequal: set[str] = set()
    lacking: set[str] = set()
    for each in exchange.distinct(msgspec.json.encode(findings)):
        for name, is_present in msgspec.json.decode(each, type=dict[str, bool]).items():
            (unequal if is_present else lacking).add(name)
    return unequal, lacking


def _agree_on_moves(
    files: dict[str, Sizes], own: Values, exchange: Exchange, *, has_other_data: bool
) -> dict[str, str]:
    """Return the result of `find_moved` on one of the ranks that have other data."""
    data = b""
    if has_other_data and exchange.is_first("moves"):
        data = msgspec.json.encode(find_moved(files, possible_paths(own, filter(DATA.search, own))))
    (data,) = exchange.distinct(data)
    return msgspec.json.decode(data, type=dict[str, str])


def _without_workers(values: Values) -> Values:
    if any(name.endswith(".dataloader_type") and value == "external" for name, value in values.items()):
        return values
    return {name: value for name, value in values.items() if not WORKERS.search(name)}


def _files_in(values: Values, known: dict[str, Sizes]) -> dict[str, Sizes]:
    """Return `Record.files`. The `known` paths are not measured again."""
    paths = possible_paths(values, values)
    data = set(possible_paths(values, filter(DATA.search, values)))
    files = {path: known[path] for path in paths if path in known}
    new = [path for path in paths if path not in known]
    files |= {path: Sizes() for path in new if path not in data and os.path.exists(path)}
    return files | measure([path for path in new if path in data])


def _warn_of_replaced(replaced: dict[str, tuple[Any, Any]]) -> None:
    if replaced:
        changes = first_few([_change(name, *values) for name, values in replaced.items()], NAMES_SHOWN)
        report_warning(f"the job keeps the options that it began with, although the script now has {changes}; {ADVICE}")


def _change(name: str, own: object, kept: object) -> str:
    """Show only numbers, because a text may be long or private."""
    if all(value is None or isinstance(value, int | float) for value in (own, kept)):
        return f"{name} = {own} instead of {kept}"
    return f"another {name}"


def _warn_of_left(names: list[str]) -> None:
    if names:
        report_warning(
            f"the job takes the script's present {first_few(names, NAMES_SHOWN)}, because the earlier values were for "
            "another world size, or name files or objects that no longer exist"
        )
