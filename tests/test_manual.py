"""The manual builds as a self-contained site, and its timeout table and recommended loop match the code."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from perdure.protocol.settings import KNOBS

from .suites import in_release
from .tree import ROOT, copy_tracked, tracked
from .warm import run_warm


def build_site(root, site):
    command = [sys.executable, "-m", "mkdocs", "build", "--config-file", root / "mkdocs.yml", "--site-dir", site]
    return subprocess.run(command, cwd=site.parent, capture_output=True, text=True, timeout=300, check=False)


def test_the_site_builds_with_search_and_without_external_assets(tmp_path):
    site = tmp_path / "site"
    copy_tracked(tmp_path / "source")
    done = build_site(tmp_path / "source", site)
    assert done.returncode == 0, done.stderr
    index = json.loads((site / "search" / "search_index.json").read_text())
    assert "runbook.html#perdurejobstalled" in {entry["location"] for entry in index["docs"]}
    assert 'href="source/examples/train_gpt.py.html"' in (site / "resilient.html").read_text()
    assert "replayable" in (site / "source" / "examples" / "train_gpt.py.html").read_text()
    assert 'src="report.png"' in (site / "operating.html").read_text()
    assert (site / "report.png").is_file()
    for page in site.glob("*.html"):
        html = page.read_text()
        assert not re.findall(r'<(?:script|link|img)[^>]*="(?:https?:)?//', html), page.name
        paragraphs = re.findall(r"<p>(.*?)</p>", html, re.DOTALL)
        unrendered = [text for text in paragraphs if re.search(r"^(\||- |```)", text, re.MULTILINE)]
        assert not unrendered, f"{page.name} needs an empty line before a table, list or code block"


def test_broken_links_and_anchors_fail_the_build(tmp_path):
    shutil.copytree(ROOT / "docs" / "site", tmp_path / "docs" / "site")
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    for page in tracked(suffix=".md"):
        copy = tmp_path / page.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text("# Title\n")
    (tmp_path / "docs" / "trainer.md").write_text("[a](../README.md#absent) [b](../absent.py) [c](../README.md#title)")
    done = build_site(tmp_path, tmp_path / "site")
    assert done.returncode == 1
    assert sorted(re.findall(r"WARNING .* a link '(.*?)'", done.stderr)) == ["../absent.py", "index.md#absent"]


def test_the_timeout_table_has_every_timeout_with_its_default():
    page = (ROOT / "docs" / "timeouts.md").read_text()
    listed = dict(re.findall(r"`(\w+)` \((\d+ s|off|)", page))
    for name, knob in KNOBS.items():
        if name.endswith(("_timeout", "_timeouts", "_wait", "_time")) and not isinstance(knob.default, bool):
            assert listed.get(name) == re.match(r"\d+ s|off|", knob.show(knob.default))[0], name


@pytest.mark.fault
@pytest.mark.parametrize(("page", "indent"), [("trainer.md", ""), in_release("resilient.md", "    ")])
def test_the_first_example_of_a_page_resumes_exactly(tmp_path, page, indent):
    loop = re.search(r"```python\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)[1]
    fault = "now = perdure.current_round(); assert (now.index, now.rank, step) != (0, 1, 20); optimizer.zero_grad()"
    result = "print('result', getattr(perdure.current_round().resume, 'step', 0), model.module.weight.tolist())"
    loop = loop.replace("optimizer.step()", f"optimizer.step()\n{indent}{result}").replace("1000", "40")
    loop = f"import torch\nfrom perdure.tests.steady import stretch_limits\nstretch_limits()\n{loop}"
    results = []
    for name, script in (("healthy", loop), ("faulty", loop.replace("optimizer.zero_grad()", fault))):
        (tmp_path / f"{name}.py").write_text(script)
        command = [sys.executable, "-m", "perdure", "run", "--nproc", "2", "--save", name]
        command += ["--", sys.executable, f"{name}.py"]
        done = run_warm(command, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        results += set(re.findall(r"result (\d+) (.*)", done.stdout))
    weights = results[0][1]
    assert results == [("0", weights), ("19", weights)]
