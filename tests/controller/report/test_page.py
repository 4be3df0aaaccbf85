"""The report as headless Chromium shows it."""

import itertools
import time
from pathlib import Path

import pytest
from playwright.sync_api import expect

from perdure.controller.history.reader import HistoryReader
from perdure.controller.model.build import build_model
from perdure.controller.model.training import Training
from perdure.controller.model.types import PART_LABELS
from perdure.controller.report import charts
from perdure.controller.report.page import render_page, render_training_page

from ..large_job import SLOW_RANK_SHARE
from ..synthetic_history import running
from ..synthetic_training import write_long_training

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("chromium")]

MARKUP = '"\'></title></svg></pre></script><img src="missing.png"><script>window.ran=1</script>{{ 7*7 }}&lt;'
BOXES = "all => all.map(each => { const box = each.getBoundingClientRect(); return [box.left, box.right]; })"


@pytest.fixture
def show(browser, tmp_path):
    """Yield a function that opens a model's report. The page must load nothing else, and log no error."""
    requests, errors, contexts = [], [], []

    def open_report(model, width=1200, training=None, **options):
        html = render_page(model, "1.0") if training is None else render_training_page(training, model, "1.0")
        (tmp_path / "report.html").write_text(html)
        contexts.append(browser.new_context(viewport={"width": width, "height": 900}, offline=True, **options))
        page = contexts[-1].new_page()
        page.set_default_timeout(120_000)
        page.on("request", lambda request: requests.append(request.url))
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", errors.append)
        page.goto((tmp_path / "report.html").as_uri())
        return page

    yield open_report
    for context in contexts:
        context.close()
    assert (set(requests), errors) == ({(tmp_path / "report.html").as_uri()}, [])


def fits(page):
    return page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_the_steps_to_repeat_are_drawn_and_need_no_script(show, tmp_path):
    past = running(tmp_path / "run")
    past.trained(0, range(1, 41))
    past.recover(step=40)
    past.trained(1, range(21, 61))
    page = show(past.model(), java_script_enabled=False)
    assert "not ended" in page.inner_text("header")

    def middle(locator):
        box = locator.bounding_box()
        return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2

    y = {step: middle(page.locator("#progress text.left").get_by_text(step, exact=True))[1] for step in ("20", "40")}
    rollback = page.locator("path.back.recomputed").bounding_box()
    assert (rollback["y"], rollback["y"] + rollback["height"]) == pytest.approx((y["40"], y["20"]), abs=4)
    assert middle(page.locator(".fault rect"))[0] == pytest.approx(rollback["x"] + rollback["width"], abs=15)
    assert "rollback" not in page.inner_text("body")
    assert "20 steps" in page.inner_text("#incident-1 summary")
    assert "ValueError: boom" in page.inner_text("#incident-1 pre")
    assert "21.0 s" in page.locator(".part", has_text="recomputed steps").inner_text()  # with the interrupted step


@pytest.mark.release
def test_ten_thousand_ranks_and_a_thousand_incidents_stay_readable(show, large_model, tmp_path):
    model = large_model(10_000, 1000)
    page = show(model)
    assert (tmp_path / "report.html").stat().st_size < 2_000_000
    assert fits(page)
    assert page.evaluate("document.documentElement.scrollHeight") < 3500
    whole, recent = (page.locator("#progress svg").nth(place) for place in (0, 1))
    assert sum(map(int, whole.locator(".fault text").all_text_contents())) == 1000
    assert recent.locator(".fault text").all_text_contents() == [str(number) for number in range(993, 1001)]
    for labels in (whole.locator(".fault rect"), whole.locator(":scope > text:not(.left)")):
        assert all(a[1] <= b[0] for a, b in itertools.pairwise(labels.evaluate_all(BOXES)))

    # The one slow rank is visible at its place, in the second half of the job.
    slow = page.locator("#ranks path.h5").evaluate("e => { const b = e.getBBox(); return [b.x, b.y, b.height]; }")
    assert slow == pytest.approx([(charts.LEFT + charts.RIGHT) / 2, 384 * SLOW_RANK_SHARE, 3], rel=0.04)
    assert "Slowest on average: ranks 4,266 to 4,344" in page.inner_text("#ranks")

    node = model.incidents[500].node
    page.fill("#filter", node.upper())
    count = sum(each.node == node for each in model.incidents)
    assert page.locator(".incident:visible").count() == count
    recent.locator(".fault").nth(2).click()  # a hang, which the filter hides
    expect(page.locator("#incident-995 pre").first).to_be_in_viewport(timeout=60_000)
    titles = page.locator("#incident-995 h3").all_inner_texts()
    assert titles == [f"Stack of rank {model.incidents[994].rank}", "Stack of ranks 0-31"]
    assert "[1 frame of perdure]" in page.inner_text("#incident-995 pre")


def test_the_users_text_stays_text(show, large_model):
    page = show(large_model(16, 8, f"{MARKUP}\0\u202e{'W' * 3000}"), width=400)
    assert page.evaluate("[window.ran, document.scripts.length, document.images.length]") == [None, 1, 0]
    shown = f"{MARKUP}\\x00\\u202e"
    assert shown in page.title()
    for selector in ("h1", "#incident-1 pre", "#incident-3 pre", "#incident-3 dd", ".groups td", "#incident-2 summary"):
        assert shown in page.locator(selector).first.text_content(), selector
    assert fits(page)


def long_training(runs, **options):
    write_long_training(runs, **options)
    training = Training([HistoryReader(each).read()[0] for each in sorted(runs.iterdir())])
    return training.model(training.until), training


def test_a_training_has_a_bar_for_each_week_in_the_colours_of_the_other_charts(show, tmp_path):
    model, training = long_training(tmp_path / "runs")
    page = show(model, training=training, java_script_enabled=False)
    assert page.inner_text("#what") == "Script pretrain.py · save /data/llama"
    assert page.locator("#jobs tr").count() == 1 + 12
    assert "job 4111, attempt 1" in page.inner_text(".incident[open]")
    assert "rollback" in page.inner_text("#progress .legend")

    lost = [account.lost_hours for account in training.weeks().values()]
    heights = page.locator(".week").evaluate_all(
        "all => all.map(week => [...week.querySelectorAll('path')].reduce((sum, e) => sum + e.getBBox().height, 0))"
    )
    assert [height / max(heights) for height in heights] == pytest.approx([each / max(lost) for each in lost], abs=0.01)

    labels_by_colour = page.evaluate(
        """() => {
            const found = {};
            const add = (colour, label) => (found[colour] ??= []).push(label);
            for (const each of document.querySelectorAll("path.area"))
                add(getComputedStyle(each).fill, each.textContent.replace(/^week of .*?, |: .*/g, ""));
            for (const each of document.querySelectorAll("#weeks i, #goodput i"))
                add(getComputedStyle(each).backgroundColor, each.parentNode.textContent);
            return Object.values(found).map((labels) => [...new Set(labels)]);
        }"""
    )
    assert sorted(labels_by_colour) == sorted([label] for label in PART_LABELS.values())


def test_no_part_of_a_restart_has_the_colour_of_another_part_of_the_time(show, large_model):
    page = show(large_model(16, 2))
    pairs = page.locator("#goodput i, #restarts .legend i").evaluate_all(
        "all => all.map(each => [getComputedStyle(each).backgroundColor, each.className.replace('in-', '')])"
    )
    assert len({colour for colour, _ in pairs}) == len({name for _, name in pairs}) == len(set(map(tuple, pairs)))


def test_a_long_training_with_odd_names_stays_readable(show, tmp_path):
    model, training = long_training(tmp_path / "runs", jobs=50, text=MARKUP)
    page = show(model, training=training, width=400)
    assert page.evaluate("[window.ran, document.scripts.length, document.images.length]") == [None, 1, 0]
    assert page.inner_text("#what").count(MARKUP) == 2
    assert fits(page)
    assert all(a[1] <= b[0] for a, b in itertools.pairwise(page.locator(".week .sum").evaluate_all(BOXES)))


def test_what_is_not_known_is_shown_as_unknown(show, tmp_path):
    stored = Path(__file__).parents[2] / "stored" / "finished" / "dce0f70"
    page = show(build_model(HistoryReader(stored).read(), time.time()))
    assert page.locator(".figures b").all_inner_texts()[:3] == ["unknown", "35", "2"]
    assert "unknown" in page.locator(".part", has_text="productive").inner_text()
    assert "No step times were recorded" in page.text_content("#progress")
    assert "No step times by rank" in page.inner_text("#ranks")
