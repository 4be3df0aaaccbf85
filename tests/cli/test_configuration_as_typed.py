"""Settings, chaos plans and ft_state.json as people type and save them: any input gives a result or one clear error."""

import argparse
import json
import os
import pwd
import re
import shlex

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from perdure.cli.chaos_plan import BadPlan, FaultLine, read_plan
from perdure.cli.configuration import NAMES, add_arguments, load
from perdure.cli.launch.ft_options import read_section
from perdure.cli.main import main
from perdure.controller.journal.limits_file import NAME, LimitsFile
from perdure.protocol.config import documents
from perdure.protocol.config.bridge import TABLES
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.settings import KNOBS, Settings

PARSER = argparse.ArgumentParser(allow_abbrev=False)
add_arguments(PARSER)
ENVIRON = {"HOME": "/home/ann", "USER": "ann", "EMPTY": ""}


def read(folder, toml="", environ=None, words=()):
    (folder / "perdure.toml").write_bytes(toml.encode(errors="surrogatepass") if isinstance(toml, str) else toml)
    return load(PARSER.parse_args(words), {**ENVIRON, **(environ or {})}, folder)


def refusal(*source):
    with pytest.raises(ConfigurationError) as caught:
        read(*source)
    return caught.value


def sources(name, text):
    """Return the arguments of `read` that give `text` for the setting in the file, a variable and an option."""
    knob = KNOBS[name]
    found = [(f"{name} = {json.dumps(text)}",), ("", {knob.variable: text})]
    return found if isinstance(knob.default, bool) else [*found, ("", {}, [f"{knob.flag}={text}"])]


# ---- spellings ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "value", "texts"),
    [
        ("exit_timeout", 5400, ["1h30m", "1H 30Min", "1 hour 30 minutes", "01:30:00", "0-01:30", "5_400", "5.4e3"]),
        ("exit_timeout", 86400, ["1-00:00:00", "24:00:00", "1d", " 1 day "]),
        ("exit_duration_in_mins", 240, ["240", "4h", "04:00:00"]),
        ("exit_interval", 1000, ["1000", "1_000", "1e3", "1000.0", "+1000"]),
        ("observe_only", True, ["true", "Yes", "ON", "1"]),
        ("granularity", "rank", ["Rank", " RANK "]),
        ("exit_signal", "SIGUSR1", ["USR1", "sigusr1", "10"]),
        ("save", "/home/ann/ck", ["~/ck", "$HOME/ck", "/home/${USER}/ck"]),
        ("save", "/a/$USER", ["/a/$$USER"]),
        ("rank_section_timeouts", "setup=600,step=90,checkpointing=420", ["step:90", "step:00:01:30,", "step=1m30s"]),
    ],
)
def test_every_source_accepts_each_spelling(tmp_path, name, value, texts):
    for source in (source for text in texts for source in sources(name, text)):
        assert getattr(read(tmp_path, *source).settings, name) == value, source


@pytest.mark.parametrize(
    ("name", "texts"),
    [
        (
            "exit_timeout",
            ["30:00", "1h30", "1m30m", "1,5s", "5-10", "00:90:00", "1e400", "1e12", "1 month", "-1h", "nan"],
        ),
        ("exit_interval", ["1,000", "1.000", "1k", "1.5", "1e30", "true"]),
        ("exit_duration_in_mins", ["90s", "4:00"]),
        ("heartbeat_timeout", ["25d"]),
        (
            "save",
            ["$UNSET/ck", "$EMPTY/ck", "${A:-/x}/ck", "$(pwd)", "~nobody-here/ck", "false", "100", "C:\\ck", "/a\tb"],
        ),
        ("rank_section_timeouts", ["step=1,step=2", "step:30:00"]),
    ],
)
def test_every_source_refuses_an_ambiguous_or_impossible_value(tmp_path, name, texts):
    for source in (source for text in texts for source in sources(name, text)):
        assert [each.knobs for each in refusal(tmp_path, *source).violations] == [(name,)], source


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\r\n", "\r"])
def test_files_are_read_in_the_encodings_of_editors(tmp_path, encoding, newline):
    def saved(text):
        return text.replace("\n", newline).encode(encoding)

    toml = "# caf\u00e9\nSoft-Timeout = 00:00:30\ncalc_ft_timeouts = 1\nsafety_factor = 5.0\n"
    assert read(tmp_path, saved(toml)).settings == Settings(soft_timeout=30.0, calc_ft_timeouts=True)

    (tmp_path / "plan").write_bytes(saved('seed = "7"\n[fault]\nKind = "Slow-Rank"\nrank = "1"\nafter = "1m30s"\n'))
    plain = read_plan('seed = 7\n[[fault]]\nkind = "slow_rank"\nrank = 1\nafter = 90', 0)
    assert read_plan(documents.read_text(tmp_path / "plan"), 1) == plain

    entry = {"program": "x", "world_size": "8", "configured": "", "limits": {"step": "2m", "rank-heartbeat-timeout": 9}}
    (tmp_path / NAME).write_bytes(saved(json.dumps({"learned_limits": [entry]}, indent=1)))
    (learned,) = LimitsFile(tmp_path, pytest.fail).read()
    assert learned.limits == {"step": 120, "rank_heartbeat_timeout": 9}


@pytest.mark.parametrize(
    ("encoding", "cause"), [("utf-16", "UTF-16"), ("utf-16-be", "UTF-16"), ("utf-32", "UTF-32"), ("latin-1", "line 2")]
)
def test_another_encoding_is_refused_with_its_cause(tmp_path, capsys, encoding, cause):
    path = tmp_path / NAME
    path.write_text("seed = 1\n# caf\u00e9\n", encoding)
    for command in (["slurm", f"--config={path}", "--", "true"], ["chaos", f"--run-dir={tmp_path}", str(path)]):
        assert main(command) == 78
        (line,) = capsys.readouterr().err.splitlines()
        assert cause in line
        assert "save it as UTF-8" in line
    warnings = []
    assert LimitsFile(tmp_path, warnings.append).read() == ()
    assert [cause in line for line in warnings] == [True]


def test_a_yaml_file_in_another_encoding_is_refused_with_its_cause(tmp_path):
    path = tmp_path / "ft.yaml"
    path.write_text("# caf\u00e9\nfault_tolerance: {}\n", "latin-1")
    with pytest.raises(ConfigurationError, match="save it as UTF-8"):
        read_section(path)


def test_the_user_name_is_known_without_its_variable(tmp_path):
    found = read(tmp_path, 'save = "/scratch/$USER"', {"USER": ""})
    assert found.settings.save == f"/scratch/{pwd.getpwuid(os.getuid()).pw_name}"


def test_a_relative_path_starts_at_its_source(tmp_path):
    folder = tmp_path.resolve()
    (folder / "conf").mkdir()
    (folder / "conf" / "a.toml").write_text('save = "../ck"\nmonitor_process_logdir = "logs"')
    found = read(folder, words=["--config=conf/a.toml", "--calc-ft-timeouts", "--ft-state-dir=./state"])
    assert (found.settings.save, found.settings.monitor_process_logdir) == (f"{folder}/ck", f"{folder}/conf/logs")
    assert f"--ft-state-dir={folder}/state" in found.command_line()


def test_settings_below_the_header_of_the_section_timeouts_are_refused(tmp_path):
    header = "[rank_section_timeouts]\nstep = 20\nsave = 300\n"
    assert read(tmp_path, header).settings.rank_section_timeouts.endswith("step=20,checkpointing=420,save=300")
    (found,) = refusal(tmp_path, f"{header}soft-timeout = 30\nreport_time_interval = 9").violations
    assert found.fix == "move soft-timeout, report_time_interval above [rank_section_timeouts]"
    assert refusal(tmp_path, f"{header}save_intervall = 100").violations[0].fix.startswith("move save_intervall above")


@pytest.mark.parametrize("path", ["${SCRATCH:-/tmp}/ck", "$(pwd)/ck", "/ck$"])
def test_shell_syntax_in_a_path_is_refused_with_the_real_environment(tmp_path, path):
    with pytest.raises(ConfigurationError, match="may use only"):
        load(PARSER.parse_args([f"--save={path}"]), os.environ, tmp_path)


def test_an_option_in_the_file_is_not_just_to_be_deleted(tmp_path):
    (found,) = refusal(tmp_path, "max-restarts = 3").violations
    assert found.fix == "delete it, and pass --max-restarts to the command"


def test_an_unrelated_variable_is_a_warning(tmp_path):
    found = read(tmp_path, "", {"PERDURE_VENV": "/v", "PERDURE_SERVICE_HOST": "h", "PERDURE_SOFT_TIMEOUT": '"30"\r'})
    assert found.settings == Settings(soft_timeout=30.0)
    assert found.warnings == ("ignoring PERDURE_VENV, PERDURE_SERVICE_HOST: not a setting of perdure",)


# ---- suggested fixes ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", KNOBS)
def test_a_suggested_value_can_be_pasted(tmp_path, name):
    suggested = 0
    for source in (source for text in ("", "-7", "0", "off", "Rnak") for source in sources(name, text)):
        try:
            read(tmp_path, *source)
        except ConfigurationError as error:
            pasted = re.search(r"write (?:for example )?(.*)", error.violations[0].fix)
        else:
            continue
        if pasted is None:
            continue
        suggested += 1
        words = shlex.split(pasted[1])
        again = [(pasted[1],), ("", dict([words[0].partition("=")[::2]])), ("", {}, words)][len(source) - 1]
        try:
            found = read(tmp_path, *again)
        except ConfigurationError as error:
            assert all(" needs " in each.rule for each in error.violations), pasted[1]  # noqa: PT017
        else:
            assert name in found.sources or name in found.warnings[0]
    assert suggested


def test_the_fix_for_an_ambiguous_duration_can_be_pasted(tmp_path):
    (found,) = refusal(tmp_path, 'exit_timeout = "30:00"').violations
    assert read(tmp_path, found.fix.removeprefix("for minutes and seconds, write ")).settings.exit_timeout == 1800


@pytest.mark.parametrize(
    "line",
    [
        "soft_timeout = 30s",
        "soft_timeout: 30",
        "export PERDURE_SOFT_TIMOUT=30",
        "exit_interval = 1,000",
        "exit_timeout = 30:00",
        "respawn = False # why",
        "save = /a b",
        "granularity = \u201crank\u201d",
    ],
)
def test_the_fix_for_a_line_that_is_not_toml_can_be_pasted(tmp_path, line):
    (found,) = refusal(tmp_path, f"# first\n{line}\n").violations
    assert read(tmp_path, re.sub(".*write (for example )?", "", found.fix)).settings != Settings()


@pytest.mark.parametrize("wrong", ["false", "not in quotes"])
@pytest.mark.parametrize("key", FaultLine.__struct_fields__)
def test_the_fix_for_a_chaos_plan_can_be_pasted(key, wrong):
    fault = {"kind": '["wrong_value", "slow_rank"]', "step": "1", "check": '"loss"'}
    if key in ("kind", "after", "mtbf", "times"):
        fault = {"kind": '"exit"', "after" if key == "after" else "mtbf": "1"}
    others = "[[fault]]\n" + "".join(f"{name} = {value}\n" for name, value in fault.items() if name != key)
    with pytest.raises(BadPlan) as caught:
        read_plan(f"{others}{key} = {wrong}", 0)
    assert read_plan(others + re.sub(".*write (for example )?", "", str(caught.value)), 0)


# ---- limits ---------------------------------------------------------------------------------------------------

OVERSIZED = {
    "deep": "preload = " + "[" * 5000 + "]" * 5000,
    "dotted": ".".join(["a"] * 30000) + " = 1",
    "quoted and dotted": ".".join(['"a"'] * 30000) + " = 1",
    "many": "".join(f"knob_{i} = 1\n" for i in range(2000)),
    "long": f'save = "/{"a" * 5000}"',
    "number": "exit_interval = 0x" + "f" * 9000,
    "unclosed": '"""' + '\\"' * 50000 + "\\",
    "escape": "\x1b[2J = 1",
}


@pytest.mark.parametrize("case", [*OVERSIZED, "large", "device", "pipe"])
def test_oversized_input_is_refused_in_one_line(tmp_path, capsys, monkeypatch, case):
    monkeypatch.setattr(documents, "PIPE_TIMEOUT_S", 0.05)
    path = tmp_path / NAME
    if case == "device":
        path.symlink_to("/dev/zero")
    elif case == "pipe":
        os.mkfifo(path)
    else:
        path.write_text(OVERSIZED.get(case, ""))
    if case == "large":
        os.truncate(path, 3 << 30)
    for command in (["slurm", f"--config={path}", "--", "true"], ["chaos", f"--run-dir={tmp_path}", str(path)]):
        assert main(command) == 78
        (line,) = capsys.readouterr().err.splitlines()
        assert line.isprintable()
        assert NAME in line
        assert len(line) < 600
    warnings = []
    assert LimitsFile(tmp_path, warnings.append).read() == ()
    assert [line.isprintable() and "renamed it" in line for line in warnings] == [True]


def test_brackets_and_dots_in_strings_and_comments_are_not_nesting(tmp_path):
    noise = "[{." * 50
    assert read(tmp_path, f"# {noise}\nsave = '/{noise}' # {noise}").settings.save == f"/{noise}"


def test_a_chaos_plan_may_come_from_a_pipe():
    reader, writer = os.pipe()
    with open(reader), open(writer, "w") as file:
        file.write("seed = 1")
        path = f"/dev/fd/{reader}"
        file.close()
        assert documents.read_text(path, pipes=True) == "seed = 1"


def test_a_bad_option_is_shown_without_terminal_codes(capsys):
    with pytest.raises(SystemExit):
        main(["slurm", "--\x1b[2J", "--", "true"])
    assert "--\\x1b[2J" in capsys.readouterr().err


# ---- any input ------------------------------------------------------------------------------------------------

WORDS = (
    "0 1 7 30 .5 e3 e999 _ - : , = h m s ms off auto true rank step / ~ $ $USER { } . \x1b[2J \x9b \u202e \u0663 \0 \n"
)
TEXTS = st.lists(st.sampled_from([*WORDS.split(" "), " ", "\udc80", '"']), max_size=4).map("".join) | st.text(
    max_size=8
)
QUOTED = TEXTS.map(json.dumps)
SCALARS = st.one_of(
    QUOTED, st.integers().map(str), st.floats().map(str), st.sampled_from(["true", "1", "5", "2020-01-01", "01:00:00"])
)
VALUES = SCALARS | st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=2).map(lambda items: f"[{','.join(items)}]")
        | st.tuples(QUOTED, inner).map(lambda pair: f"{{{pair[0]} = {pair[1]}}}")
    ),
    max_leaves=3,
)
SEEDED = settings(
    derandomize=True, max_examples=300, deadline=None, database=None, suppress_health_check=list(HealthCheck)
)


def toml_files(keys, headers):
    pairs = st.tuples(st.sampled_from(keys), VALUES).map(" = ".join)
    odd = st.tuples(QUOTED, VALUES).map(" = ".join) | TEXTS
    return st.lists(st.one_of(pairs, pairs.map(str.strip), st.sampled_from(headers), odd), max_size=3).map("\n".join)


def assert_clear(text, lines):
    assert 0 < len(text.split("\n")) <= lines
    assert text.replace("\n", "").isprintable()


@SEEDED
@given(
    toml=toml_files(NAMES, [f"[{name}]" for name in (*TABLES, "rank_section_timeouts", "a.b")]) | st.binary(max_size=9),
    source=st.sampled_from(["file", "variable", "option"]),
    name=st.sampled_from([name for name, knob in KNOBS.items() if not isinstance(knob.default, bool)]),
    text=TEXTS,
)
def test_any_input_gives_settings_or_one_clear_error(tmp_path, toml, source, name, text):
    knob = KNOBS[name]
    arguments = {"file": (toml,), "variable": ("", {knob.variable: text}), "option": ("", {}, [f"{knob.flag}={text}"])}
    try:
        found = read(tmp_path, *arguments[source])
    except ConfigurationError as error:
        assert_clear(str(error), 1 + 3 * len(error.violations))
    else:
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(found.settings), type=Settings) == found.settings
        assert read(tmp_path, "", found.variables()).settings == found.settings


@SEEDED
@given(
    toml_files((*FaultLine.__struct_fields__, "seed", "fault"), ["[[fault]]", "step = 1", "mtbf = 1"]), st.booleans()
)
def test_any_chaos_plan_gives_faults_or_one_line(toml, has_kind):
    try:
        faults = read_plan(f'[[fault]]\nkind = "exit"\n{toml}' if has_kind else toml, 0)
    except BadPlan as error:
        assert_clear(str(error), 1)
    else:
        assert faults
        msgspec.msgpack.encode(faults)


JSON = st.recursive(
    st.none() | st.integers() | st.floats() | TEXTS, lambda inner: st.lists(inner, max_size=2), max_leaves=3
)


@SEEDED
@given(st.integers() | JSON, st.dictionaries(TEXTS, JSON, max_size=2) | JSON)
def test_any_ft_state_gives_timeouts_or_one_warning(tmp_path, world_size, limits):
    entry = {"program": "x", "world_size": world_size, "configured": "", "limits": limits}
    (tmp_path / NAME).write_text(json.dumps({"learned_limits": [entry]}))
    warnings = []
    learned = LimitsFile(tmp_path, warnings.append).read()
    assert len(learned) + len(warnings) == 1
    assert "".join(warnings).isprintable()
    msgspec.msgpack.encode(learned)
