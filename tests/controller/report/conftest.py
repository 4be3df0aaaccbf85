"""A headless Chromium, and the model of a job with 10,000 ranks and 1,000 incidents."""

import shutil

import pytest
from playwright.sync_api import sync_playwright

from perdure.controller.history.reader import HistoryReader
from perdure.controller.model.build import build_model

from ..large_job import write_large_job

OFFLINE = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"]


@pytest.fixture(scope="module")
def browser():
    if shutil.which("chromium") is None:
        pytest.skip("needs chromium")
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=OFFLINE, timeout=120_000)
        yield chromium
        chromium.close()


@pytest.fixture
def large_model(tmp_path):
    def build(ranks, incidents, text=""):
        write_large_job(tmp_path / "run", ranks, incidents, text)
        attempts = HistoryReader(tmp_path / "run").read()
        return build_model(attempts, attempts[-1].last)

    return build
