"""The manual matches the code: generated pages are current, links resolve, and the examples run.

`bin/test tests/test_docs.py --rewrite-docs` regenerates the parts of the pages between `<!-- NAME -->` markers.
"""

import ast
import contextlib
import inspect
import itertools
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

import perdure
from perdure import checkpoint_io
from perdure.checkpoint_io.saving.handle import Saving
from perdure.integrations.megatron.tested_versions import RELEASES
from perdure.protocol import frameworks
from perdure.protocol.config.bridge import IGNORED, REFUSED
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.log_events.catalog import SUBJECTS
from perdure.protocol.settings import KNOBS

from .faults.decorated_trainers import PRELOADED
from .suites import in_release
from .surface import FRAMEWORKS
from .tree import ROOT, tracked, tracked_in
from .warm import WITH_TORCH, WarmPopen, run_warm

DOCS = ROOT / "docs"
PROJECT_PAGES = ("benchmarks/performance.md", "tests/simulation/trainings/lives/incidents.md", "tests/tested.md")
"""The site's pages in other directories, besides the benchmarks' README."""
PAGES = [*tracked_in(ROOT, ".md"), *tracked_in(DOCS, ".md"), ROOT / "tests" / "README.md"]
PAGES += [ROOT / name for name in PROJECT_PAGES]
PATHS = {path for file in tracked() for path in (file, *file.parents)}
"""The project's files and directories."""
PERDURE = Path(sys.executable).with_name("perdure")
TRAINER = (DOCS / "resilient.md").read_text()


def rows(page: str, columns: int) -> list[list[str]]:
    """Return the cells of each table row that has `columns` columns and starts with code."""
    split = [[cell.strip() for cell in line.strip("|").split("|")] for line in page.splitlines() if line[:1] == "|"]
    return [cells for cells in split if len(cells) == columns and cells[0].startswith("`")]


def code(text: str) -> list[str]:
    return re.findall(r"`([^`]+)`", text)


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page, re.DOTALL | re.MULTILINE)


def table(*rows: tuple[str, ...]) -> Iterator[str]:
    """Yield the lines of a Markdown table whose first row is the header."""
    head, *rest = (
        re.sub(" +", " ", "| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |") for row in rows
    )
    yield from (head, "|" + "---|" * len(rows[0]), *rest)


def sentence(text: str) -> str:
    return text[:1].upper() + text[1:]


def settings() -> Iterator[str]:
    for group, members in itertools.groupby(KNOBS.values(), lambda knob: knob.group):
        yield from (f"### {sentence(group)}", "")
        rows = [(f"`{knob.name}`", f"`{knob.show(knob.default)}`", knob.off, knob.meaning) for knob in members]
        yield from (*table(("Setting", "Default", "`off` means", "Description"), *rows), "")


def rules() -> Iterator[str]:
    for name, knob in KNOBS.items():
        yield from (f"- `{name}` < `{larger}`: {why}" for larger, why in knob.less_than.items())
    for name, knob in KNOBS.items():
        yield from (
            f"- `{name}` needs `{needed.replace(' or ', '` or `')}`: {why}" for needed, why in knob.needs.items()
        )


def refused() -> Iterator[str]:
    names: dict[str, list[str]] = {}
    for result, fields in (("Ignored", IGNORED), ("Refused unless off", REFUSED)):
        for name, why in fields.items():
            names.setdefault(f"{result}: {why}", []).append(f"`{name}`")
    yield from table(("Field", "Result"), *((", ".join(fields), why) for why, fields in names.items()))


FIRST = ("Round", "PerdureError")
"""The classes that lead their sections of the API reference."""


def api() -> Iterator[str]:
    exported = {
        f"{module.__name__}.{name}": getattr(module, name)
        for module in (perdure, checkpoint_io, *(getattr(perdure, name) for name in FRAMEWORKS))
        for name in sorted(module.__all__, key=lambda name: (name != "resilient", name not in FIRST, name.lower()))
        if name != "__version__"
    }
    errors = {
        name: each for name, each in exported.items() if inspect.isclass(each) and issubclass(each, BaseException)
    }
    others = {name: each for name, each in exported.items() if name not in errors}
    standalone = {name: each for name, each in others.items() if name.startswith("perdure.checkpoint_io.")}
    in_job = {name: others.pop(f"perdure.{name}") for name in ("Checkpointer", "Saving")}
    sections = {
        "Training": {name: each for name, each in others.items() if name.count(".") == 1},
        "Checkpoints in a job": in_job,
        "Checkpoints without a job": standalone,
        "Frameworks": {name: each for name, each in others.items() if name.split(".")[1] in FRAMEWORKS},
        "Exceptions": errors,
    }
    described = {}
    for title, members in sections.items():
        yield from (f"## {title}", "")
        for name, each in members.items():
            if described.setdefault(each, name) == name:
                yield from describe_definition(each, name, "###", is_error=name in errors)
    aliases = [f"`{name}`" for name, each in errors.items() if described[each] != name]
    if aliases:
        yield f"The same classes are also exported as {', '.join(aliases)}."


USER_METHODS = {Saving: ("step", "done", "failures", "wait")}
"""The members that users call, for classes whose other public members are for perdure's runtime."""


def describe_definition(target: object, name: str, level: str, *, is_error: bool = False) -> Iterator[str]:
    """Describe a function or class from its source, because the repr of a signature varies by Python version."""
    if inspect.ismodule(target):
        yield from (f"{level} {name}", "", inspect.getdoc(target), "")
        for member, kind in inspect.getmembers(target, inspect.isclass):
            if kind.__module__ == target.__name__:
                yield from describe_definition(kind, f"{name}.{member}", level + "#")
        return
    (node,) = ast.parse(textwrap.dedent(inspect.getsource(getattr(target, "fget", target)))).body
    yield from (f"{level} {name}", "")
    if isinstance(node, ast.FunctionDef):
        returns = f" -> {ast.unparse(node.returns)}" if node.returns else ""
        if isinstance(target, property):
            yield from (f"`{node.name}{returns.replace(' ->', ':', 1)}`", "")
        else:
            parameters = re.sub("^self(, )?", "", ast.unparse(node.args)).replace("=", " = ")
            yield from (f"`{node.name}({parameters}){returns}`", "")
    elif is_error:
        yield from (f"Bases: {', '.join(f'`{ast.unparse(base)}`' for base in node.bases)}", "")
    # An overriding method inherits its docstring.
    if docstring := inspect.getdoc(target) if inspect.isfunction(target) else ast.get_docstring(node):
        yield from (*render_docstring(docstring), "")
    if isinstance(node, ast.ClassDef) and not is_error:
        public = [each.name for each in node.body if isinstance(each, ast.FunctionDef) and each.name[0] != "_"]
        for member in USER_METHODS.get(target, dict.fromkeys(public)):
            yield from describe_definition(getattr(target, member), f"{node.name}.{member}", level + "#")


def render_docstring(docstring: str) -> Iterator[str]:
    """Convert a docstring with Google-style sections to Markdown."""
    pieces = re.split(
        r"^(Args|Attributes|Returns|Yields|Raises|Examples?)::?\n((?:(?: +.*)?(?:\n|\Z))+)", docstring, flags=re.M
    )
    lines = pieces[0].splitlines()
    for title, indented, after in zip(pieces[1::3], pieces[2::3], pieces[3::3], strict=True):
        body = textwrap.dedent(indented).strip("\n")
        if title.startswith("Example"):
            lines += [f"**{title}:**", "", *(body if "```" in body else f"```\n{body}\n```").splitlines()]
        elif title in ("Returns", "Yields"):
            lines += f"**{title}:** {body}".splitlines()
        else:
            lines += [f"**{title}:**", "", *re.sub(r"^(\S[^:\n]*):", r"- `\1`:", body, flags=re.M).splitlines()]
        lines += ["", *after.splitlines()]
    yield from "\n".join(lines).strip().splitlines()


def events() -> Iterator[str]:
    for title, module in SUBJECTS.items():
        yield from (
            f"## {title}",
            "",
            "| Console and log | JSON event | Meaning | What to do | JSON keys |",
            "|---|---|---|---|---|",
        )
        for node in ast.parse(inspect.getsource(module)).body:
            if isinstance(node, ast.ClassDef):
                meaning, _, action = " ".join(ast.get_docstring(node).split()).partition(" Action: ")
                keys = [
                    f"`{field.target.id}`: {' '.join(doc.value.value.split())}"
                    for field, doc in itertools.pairwise([*node.body, None])
                    if isinstance(field, ast.AnnAssign)
                ]
                kind = getattr(module, node.name)
                shown = f"`{kind.console_name({}).upper()}`" + (", only as a warning" if kind.is_routine else "")
                yield f"| {shown} | `{kind.event_name()}` | {meaning} | {action or 'Nothing.'} | {'<br>'.join(keys)} |"
        yield ""


def megatron_releases() -> Iterator[str]:
    yield "| Bridge | megatron-core | Megatron-LM | perdure's writer with that Bridge |"
    yield "|---|---|---|---|"
    for release in RELEASES:
        yield f"| {release.bridge} | {release.core} | {release.core} | Yes |"


GENERATED = {
    "log.md": (events,),
    "configuration.md": (settings, rules, refused),
    "api.md": (api,),
    "support.md": (megatron_releases,),
}


@pytest.mark.parametrize("name", GENERATED)
def test_generated_pages_are_current(name: str, request: pytest.FixtureRequest) -> None:
    if name == "api.md":
        pytest.importorskip("transformers")  # this page includes the framework modules
    page = stored = (DOCS / name).read_text()
    for part in GENERATED[name]:
        before, begin, rest = page.partition(f"<!-- {part.__name__} -->\n")
        _, end, after = rest.partition(f"<!-- end of {part.__name__} -->\n")
        assert end, f"{name} has no markers for {part.__name__}"
        page = before + begin + "\n".join(part()).strip() + "\n" + end + after
    if request.config.getoption("--rewrite-docs"):
        (DOCS / name).write_text(page)
    else:
        assert page == stored, f"{name} is out of date: run bin/test tests/test_docs.py --rewrite-docs"


def test_the_exit_code_table_matches_the_enum() -> None:
    listed = re.findall(r"^\| (\d+) \| `(\w+)` \|", (DOCS / "exit-codes.md").read_text(), re.MULTILINE)
    assert [(int(number), name) for number, name in listed] == [(code.value, code.name) for code in ExitCode]


def test_the_table_of_exact_versions_matches_the_code() -> None:
    listed = re.findall(r"^\| (\w+) \| (\d[\d., ]*) \|$", (DOCS / "frameworks.md").read_text(), re.MULTILINE)
    declared = {spec.title: spec.exact_versions for spec in frameworks.FRAMEWORKS.values() if spec.exact_versions}
    assert {name: tuple(versions.split(", ")) for name, versions in listed} == declared


def test_the_round_table_lists_every_public_member() -> None:
    listed = {name for cell in rows(TRAINER, 2) for name in (part.partition("(")[0] for part in code(cell[0]))}
    assert listed == {name for name in dir(perdure.Round) if name[0] != "_"}


def test_the_hook_table_lists_every_hook() -> None:
    hooks = {
        name for name, each in inspect.signature(perdure.resilient).parameters.items() if each.kind.name[:2] == "KE"
    }
    assert {code(row[0])[0] for row in rows(TRAINER, 4)} == hooks


def anchors(page: Path) -> set[str]:
    """Return a page's explicit anchors, and those that GitHub derives from its headings."""
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)", prose, re.MULTILINE)
    derived = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return derived | set(re.findall(r'<a id="([^"]+)">', prose))


@pytest.mark.parametrize("page", PAGES, ids=[page.name for page in PAGES])
def test_links_anchors_and_paths_exist(page: Path) -> None:
    text = page.read_text()
    missing = []
    for link in re.findall(r"\]\(([^)]+)\)", text):
        file, _, anchor = link.partition("#")
        target = page.parent / file if file else page
        if "://" not in link and not (target.resolve() in PATHS and (not anchor or anchor in anchors(target))):
            missing.append(link)
    paths = [word for word in code(text) if re.fullmatch(r"[\w./-]+/[\w.-]+\.py|[\w-]+/[\w/-]*/?", word)]
    known = [path for path in paths if ROOT / path.split("/")[0] in PATHS]
    assert missing + [path for path in known if ROOT / path not in PATHS] == []


RELEASED_ANCHORS = {
    "megatron.md": """
        resiliency-features restarts the-code-around-pretrain world-size configuration resuming-and-fine-tuning
        checkpoints standby-checkpoints standby-checkpoints-with-megatrons-writer local-checkpoints
        choosing-the-writer continuing-without-perdure differences-from-bridge megatron-lm
    """,
    "checkpoints.md": """
        rescues when-there-is-no-rescue standby-checkpoints local-checkpoints extra-checkpoints how-often-to-save
        host-memory which-checkpoint-a-job-resumes-from starting-a-new-experiment one-job-per-directory
        resuming-with-another-world-size corrupt-checkpoints missing-local-shards unreadable-checkpoints
        when-saving-fails listing-verifying-and-copying-checkpoints exporting-the-model
        s3-and-other-object-stores credentials setting-up-the-bucket replacing-torchdistributedcheckpoint
        megatron-core-in-your-own-loop
    """,
}


@pytest.mark.parametrize("name", RELEASED_ANCHORS)
def test_a_page_keeps_its_anchors_for_the_sections_that_are_in_its_reference(name: str) -> None:
    assert set(RELEASED_ANCHORS[name].split()) <= anchors(DOCS / name)


def test_the_readme_links_to_every_page() -> None:
    readme = (ROOT / "README.md").read_text()
    assert [page.name for page in tracked_in(DOCS, ".md") if f"(docs/{page.name})" not in readme] == []


def test_the_readme_has_fewer_than_a_thousand_words() -> None:
    """Words are counted as by `wc -w`. To make room, move a topic to its page instead of compressing sentences."""
    assert len((ROOT / "README.md").read_text().split()) < 1000


def test_the_readmes_console_lines_are_from_the_guide() -> None:
    """tests/integrations/megatron/test_guide.py compares the guide's lines with those of its job."""
    (shown,) = blocks((ROOT / "README.md").read_text(), "text")
    assert set(shown.splitlines()) <= set((DOCS / "bridge.md").read_text().splitlines())


README_SCRIPT = """
import os, signal, torch

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(1024, 8)
loader = torch.utils.data.DataLoader(data, 32, sampler=torch.utils.data.DistributedSampler(data))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters())
{loop}
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        torch.distributed.barrier()
        is_due = any(state["step"] == 29 for state in optimizer.state.values())
        if is_due and os.environ["RANK"] == "1" and os.path.exists("kill"):
            os.remove("kill")
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        optimizer.step()
"""


@pytest.mark.fault
def test_the_readmes_change_and_commands_give_the_manuals_console_lines(tmp_path: Path) -> None:
    readme = (ROOT / "README.md").read_text()
    (diff,) = blocks(readme, "diff")
    (commands,) = blocks(readme, "bash")
    shown = blocks((DOCS / "faults.md").read_text(), "text")[0]
    loop = "\n".join(line[1:] for line in diff.splitlines() if line[0] != "-")
    (tmp_path / "train.py").write_text(README_SCRIPT.format(loop=loop.replace("epochs(100", "epochs(3")))
    (tmp_path / "kill").touch()
    varying = re.compile(r"\d+\.\d+|\d+(?= s\b)|\(\S+/1\)")
    console = varying.sub("", run_with_warm_starts(commands, tmp_path))
    for line in varying.sub("", shown).splitlines():
        assert f"{line}\n" in console


FAULTS = """
import os, signal

def inject_fault():
    with open("calls", "a") as file:
        file.write(".")
    if os.path.getsize("calls") == 4:
        raise OSError("injected")
    if os.path.getsize("calls") == 12:
        os.kill(os.getpid(), signal.SIGKILL)
"""
LOOP_FORMS = (DOCS / "state.md").read_text().split("\n## Other forms of loops\n")[1]
RECIPES = dict(re.findall(r"^### (.*?)\n.*?^```diff\n(.*?)^```", LOOP_FORMS, re.S | re.M))


@pytest.mark.fault
@pytest.mark.xdist_group("integrations")
@pytest.mark.parametrize("title", RECIPES)
def test_a_recipe_keeps_the_bits_of_the_original_script(tmp_path: Path, title: str, monkeypatch) -> None:
    if re.search("from (accelerate|lightning)", RECIPES[title]):  # otherwise four processes would import them
        monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    lines = RECIPES[title].splitlines()
    assert sum(line[:1] == "+" for line in lines) <= 5
    before, after = ("\n".join(line[1:] for line in lines if line[:1] != omitted) for omitted in "+-")
    (tmp_path / "original.py").write_text(before)
    original = run_warm([sys.executable, "original.py"], cwd=tmp_path)
    (expected,) = re.findall(r"^result .*", original.stdout, re.MULTILINE)

    with_faults = re.sub(r"^( *)(.*backward\()", r"\1inject_fault()\n\1\2", after, flags=re.MULTILINE)
    (tmp_path / "train.py").write_text(FAULTS + with_faults)
    (command,) = blocks(LOOP_FORMS, "bash")
    stopped = run_with_warm_starts(command.replace(" train.py", " --exit-interval 15 train.py"), tmp_path)
    assert "OSError: injected" in stopped
    assert "SIGKILL" in stopped
    assert not re.search(r"^result ", stopped, re.MULTILINE)
    assert expected in run_with_warm_starts(command, tmp_path).splitlines()


def run_shell(script: str, directory: Path) -> str:
    """Run `script` as in an activated virtual environment, and return its stdout and stderr together."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    with subprocess.Popen(
        ["bash", "-ec", script],
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            output, _ = shell.communicate(timeout=300)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, output
    return output


def run_with_warm_starts(script: str, directory: Path) -> str:
    """Like `run_shell`, but fork the perdure commands from a template. bash expands their words and runs the rest."""
    programs = {"perdure": PERDURE, "python": sys.executable}
    codes = set()
    with tempfile.TemporaryFile("a+") as output, contextlib.ExitStack() as stack:
        for line in script.replace("\\\n", "").splitlines():
            if not line.startswith("perdure "):
                run_shell(line, directory)
                continue
            words = run_shell(f"printf '%s\\0' {line}", directory).split("\0")[:-1]
            command = [programs.get(word, word) for word in words]
            process = stack.enter_context(WarmPopen(command, cwd=directory, stdout=output, stderr=output))
            stack.callback(process.kill)
            codes.add(process.wait(300))
        output.seek(0)
        text = output.read()
    assert codes == {0}, text
    return text


def without_measurements(text: str) -> str:
    """Remove what depends on the machine: times, sizes, results, the host's name and the padding after it."""
    return " ".join(re.sub(r"[\d.]+ (m?s|kB)\b|-?\d+\.\d+|\(\S+/", "", text).split())


@pytest.mark.fault
@pytest.mark.parametrize("run", [run_with_warm_starts, in_release(run_shell)])
def test_the_tutorial_runs_as_written(tmp_path: Path, run) -> None:
    page = (DOCS / "tutorial.md").read_text()
    script, loading = blocks(page, "python")
    steady = "from perdure.tests.steady import stretch_wait_for_records\nstretch_wait_for_records()\n"
    (tmp_path / "train.py").write_text(script if run is run_shell else steady + script)
    _installation, *steps = blocks(page, "bash")
    healthy, faulty, history, checkpoints, _export = (run(step, tmp_path) for step in steps)
    (result,) = re.findall(r"sum of the weights: -?[\d.]+", healthy)
    assert result in faulty
    assert "FAULT" not in healthy
    for quoted, output in zip(blocks(page, "text"), (healthy, faulty), strict=True):
        for line in quoted.splitlines():
            assert without_measurements(line) in without_measurements(output), output
    assert re.search(r"rank 1: killed by SIGKILL\n +after step 34, .* s, 0 steps", history)
    assert "code 0 (COMPLETED)" in history
    assert re.search(r"^ *\d+ +durable .* yes +yes ", checkpoints, re.MULTILINE)
    (tmp_path / "load.py").write_text(loading)
    assert result in run_warm([sys.executable, "load.py"], cwd=tmp_path).stdout.splitlines()
