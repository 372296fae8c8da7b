"""The manual builds without a warning, and works in a browser without a server or a network."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.console.chromium import page_of
from tests.support.public_api import PUBLIC, members_of
from tests.support.trees import ROOT

pytestmark = pytest.mark.browser

REPOSITORY = "https://repository.example/blob/main"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder, env = tmp_path_factory.mktemp("manual"), {**os.environ, "QUORATE_REPOSITORY_URL": REPOSITORY}
    built = subprocess.run(["bash", ".ci/manual", folder], cwd=ROOT, env=env, capture_output=True, text=True)
    assert built.returncode == 0, built.stderr
    return folder


@pytest.fixture
def page(browser: Browser, site: Path) -> Iterator[Page]:
    requested: list[str] = []
    with page_of(browser, f"{site.as_uri()}/") as opened:
        opened.on("request", lambda request: requested.append(request.url))
        yield opened
    assert [url for url in requested if not url.startswith((site.as_uri(), "data:"))] == []


def test_the_navigation_leads_to_a_guide_whose_examples_link_to_the_repository(page: Page) -> None:
    page.goto("index.html")
    page.locator(".sidebar-tree").get_by_role("link", name="Celery", exact=True).click()
    example = page.get_by_role("link", name="examples/celery_project").first
    expect(example).to_have_attribute("href", f"{REPOSITORY}/examples/celery_project/README.md")


def test_the_search_finds_a_method_and_shows_its_docstring(page: Page) -> None:
    page.goto("index.html")
    page.get_by_role("textbox", name="Search").fill("resend_dead_letters")
    page.keyboard.press("Enter")
    page.get_by_role("link", name="quorate.Admin.resend_dead_letters").click()
    expect(page.locator('[id="quorate.Admin.resend_dead_letters"] + dd')).to_contain_text("dead letters")


def test_the_api_reference_has_exactly_the_promised_names(page: Page) -> None:
    page.goto("reference/python-api.html")
    shown = page.locator("dt.sig[id]").evaluate_all("terms => terms.map(term => term.id)")
    assert set(shown) == {*PUBLIC, *(f"{name}.{member}" for name in PUBLIC for member in members_of(name))}


def test_no_page_embeds_anything_from_another_host(site: Path) -> None:
    embedded = re.compile(r"""(?:\bsrc=|<link [^>]*href=|url\(|@import )["']?(?:https?:)?//[^\s"')]+""")
    files = [*site.rglob("*.html"), *site.rglob("*.css")]
    assert len(files) > 60
    assert [found for file in files for found in embedded.findall(file.read_text(encoding="utf-8"))] == []
