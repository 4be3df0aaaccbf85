"""The pages for users say what the code does: tables are compared with it, paths exist, and the example runs."""

import inspect
import itertools
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import perdure
from perdure.protocol.config.knobs import show
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.settings import KNOBS, REFUSED

ROOT = Path(__file__).resolve().parent.parent
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/*.md")])
TRAINER = (ROOT / "docs" / "trainer.md").read_text()
CONFIGURATION = (ROOT / "docs" / "configuration.md").read_text()


def rows(page: str, columns: int) -> list[list[str]]:
    """The cells of every row of every table with so many columns, heads excepted."""
    split = [[cell.strip() for cell in line.strip("|").split("|")] for line in page.splitlines() if line[:1] == "|"]
    return [cells for cells in split if len(cells) == columns and cells[0].startswith("`")]


def code(text: str) -> list[str]:
    return re.findall(r"`([^`]+)`", text)


def table(*rows: tuple[str, ...]) -> Iterator[str]:
    """Lines of a table; the first row is its head."""
    head, *rest = (re.sub(" +", " ", f"| {' | '.join(row)} |") for row in rows)
    yield from (head, "|" + "---|" * len(rows[0]), *rest)


def knobs() -> Iterator[str]:
    for group, members in itertools.groupby(KNOBS.values(), lambda knob: knob.group):
        yield from (f"### {group[0].upper()}{group[1:]}", "")
        rows = [(f"`{knob.name}`", f"`{show(knob.default)}`", knob.off, knob.meaning) for knob in members]
        yield from (*table(("knob", "default", "`off`", "meaning"), *rows), "")


def rules() -> Iterator[str]:
    for name, knob in KNOBS.items():
        yield from (f"- `{name}` < `{larger}`: {why}" for larger, why in knob.less_than.items())
    for name, knob in KNOBS.items():
        yield from (
            f"- `{name}` needs `{needed.replace(' or ', '` or `')}`: {why}" for needed, why in knob.needs.items()
        )


def refused() -> Iterator[str]:
    names: dict[str, list[str]] = {}
    for name, why in REFUSED.items():
        names.setdefault(why, []).append(f"`{name}`")
    yield from table(("field", "why"), *((", ".join(fields), why) for why, fields in names.items()))


def test_what_the_page_lists_of_the_configuration_is_what_is_declared(request: pytest.FixtureRequest) -> None:
    page = CONFIGURATION
    for part in (knobs, rules, refused):
        before, begin, rest = page.partition(f"<!-- {part.__name__} -->\n")
        _, end, after = rest.partition(f"<!-- end of {part.__name__} -->\n")
        assert end, f"the page has a place for {part.__name__}"
        page = before + begin + "\n".join(part()).strip() + "\n" + end + after
    if request.config.getoption("--rewrite-docs"):
        (ROOT / "docs" / "configuration.md").write_text(page)
    else:
        assert page == CONFIGURATION, "the declarations say otherwise now: bin/test tests/test_docs.py --rewrite-docs"


def test_the_table_of_exit_codes_is_the_enum() -> None:
    table = [(int(number), name) for number, name in re.findall(r"^\| (\d+) \| `(\w+)` \|", TRAINER, re.MULTILINE)]
    assert table == [(code.value, code.name) for code in ExitCode]


def test_the_table_of_round_has_all_that_it_offers() -> None:
    told = {name for cell in rows(TRAINER, 2) for name in (part.partition("(")[0] for part in code(cell[0]))}
    assert told == {name for name in dir(perdure.Round) if name[0] != "_"}


def test_the_table_of_hooks_has_all_that_resilient_takes() -> None:
    hooks = {
        name for name, each in inspect.signature(perdure.resilient).parameters.items() if each.kind.name[:2] == "KE"
    }
    assert {code(row[0])[0] for row in rows(TRAINER, 4)} == hooks


@pytest.mark.parametrize("page", PAGES, ids=[page.name for page in PAGES])
def test_links_and_paths_lead_somewhere(page: Path) -> None:
    text = page.read_text()
    links = [link.partition("#")[0] for link in re.findall(r"\]\(([^)]+)\)", text) if "://" not in link]
    missing = [link for link in links if link and not (page.parent / link).exists()]
    paths = [word for word in code(text) if re.fullmatch(r"[\w./-]+/[\w.-]+\.py|[\w-]+/[\w/-]*/?", word)]
    known = [path for path in paths if path.split("/")[0] in {each.name for each in ROOT.iterdir()}]
    assert missing + [path for path in known if not (ROOT / path).exists()] == []


def test_the_batch_script_is_shown_as_it_is() -> None:
    script = (ROOT / "examples" / "slurm" / "job.sbatch").read_text()
    assert f"```bash\n{script}```\n" in (ROOT / "docs" / "slurm.md").read_text()


@pytest.mark.fault
def test_the_example_of_the_readme_runs(tmp_path: Path) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    (tmp_path / "train.py").write_text(example.replace("train(200)", "print(train(3))"))
    command = [Path(sys.executable).with_name("perdure"), "run", "--nproc", "2", "--", sys.executable, "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("tensor([-0.3000") == 2
