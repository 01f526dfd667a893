"""The web UI of a cluster that 30 teams share, with more resources than one response lists."""

import hashlib

import pytest

from browser import ENTER, ESCAPE
from ui_cluster import ACCESS, OPERATOR, SecureCluster

TEAMS = [f"team-{number:02}" for number in range(1, 31)]
# Each team has 160 jobs and 6 reports. With the 20 names beside them, these are 5,000 leases.
JOBS = [f"apps/{team}/jobs/{number:03}" for team in TEAMS for number in range(160)]
REPORTS = [f"apps/{team}/reports/{number}" for team in TEAMS for number in range(6)]
OTHERS = ["deploy", *(f"misc-{number}" for number in range(18)), "<img src=x onerror=alert(1)>&prefix=#/a"]
# More than one response lists, and all of them after the first 100 resources.
QUEUED = [*(f"apps/team-20/jobs/{number:03}" for number in range(120)), "apps/team-30/reports/5"]
LOST = "apps/team-29/gone"
TEAM = "secret-of-a-team"
TEAM_PRINCIPAL = "bearer:the-deployment-pipeline-of-the-seventh-team-in-production"
TEAM_ACCESS = f"""
[[rule]]
principals = ["{TEAM_PRINCIPAL}"]
resources = ["deploy", "apps/team-07/", "apps/team-30/reports/"]
may = ["inspect", "hold"]

[[bearer]]
name = "{TEAM_PRINCIPAL.removeprefix("bearer:")}"
sha256 = "{hashlib.sha256(TEAM.encode()).hexdigest()}"
"""


@pytest.fixture(scope="module")
def cluster(module_directory):
    """The tests only read this cluster."""
    cluster = SecureCluster(module_directory, access=ACCESS + TEAM_ACCESS)
    (module_directory / "team").write_text(TEAM)
    cluster.acquire_many(JOBS + REPORTS + OTHERS)
    token = cluster.acquire(LOST, "thief")
    cluster.run("force-release", LOST, "--token", token, "--reason", "a test")
    with cluster.waiting_for(QUEUED):
        yield cluster


@pytest.fixture(scope="module")
def team_ui(cluster):
    return cluster.start_ui("--bearer-file", cluster.directory / "team")


def totals(browser):
    """The resources, leases and waiting claims in each row of the totals."""
    rows = browser.run(
        "return [...document.querySelectorAll('#totals :is(tbody, tfoot) tr')].map(row => [...row.cells].map(cell => cell.textContent))"
    )
    return {title: " ".join(figures) for title, *figures in rows}


def wait_for_total(browser, figures):
    browser.wait(lambda: totals(browser).get("Total") == figures, f"the total {figures}")


def choose_filter(browser, name):
    browser.run("document.querySelector(`#filters [data-value=${arguments[0]}]`).click()", name)


def sign_in(browser, token):
    browser.tab_to("Sign in")
    browser.press(ENTER, token, ENTER)


def change_responses(browser, path, fields):
    """Overwrites these fields in all later responses for the path."""
    browser.run(
        """const [path, fields] = arguments, real = fetch;
        window.fetch = async (url, options) => {
            const response = await real(url, options);
            return url.startsWith(path) ? Response.json({ ...await response.json(), ...fields }) : response;
        };""",
        path,
        fields,
    )


def test_the_totals_count_all_leases_and_lead_down_to_a_team_and_back_up(browser, ui):
    browser.open(ui.url)
    wait_for_total(browser, "5,000 5,000 121")
    assert (totals(browser)["apps/"], totals(browser)["Other names"]) == ("4,980 4,980 121", "19 19 0")
    browser.wait_for_match("#state", "shows 100 resources, but 5,000 have claims")

    browser.follow("#totals", "apps/")
    wait_for_total(browser, "4,980 4,980 121")
    assert list(totals(browser)) == [*(f"{team}/" for team in TEAMS), "Total"]
    assert totals(browser)["team-20/"] == "166 166 120"
    browser.follow("#totals", "team-30/")
    browser.follow("#totals", "reports/")
    browser.wait_for_resources(*REPORTS[-6:])
    assert browser.text("#state") == "", "this list is complete"

    browser.command("/back")
    wait_for_total(browser, "166 166 1")
    browser.follow(".breadcrumbs", "All resources")
    wait_for_total(browser, "5,000 5,000 121")


def test_a_prefix_with_markup_is_text_and_its_link_works(browser, ui):
    browser.open(ui.url)
    browser.follow("#totals", OTHERS[-1].removesuffix("a"))
    browser.wait_for_resources(OTHERS[-1])
    assert browser.run("return document.querySelector('img')") is None


def test_the_filters_count_and_find_resources_beyond_the_first_100(browser, ui):
    browser.open(f"{ui.url}&range=3600")
    browser.wait_for_match("#filters", r"With a queue\s*121\s*Lost\s*1\s*Refused")
    choose_filter(browser, "queue")
    browser.wait_for_resources(*QUEUED[:100])
    assert "100 of 121 resources with a queue" in browser.text("#state")
    browser.follow("#totals", "apps/")
    browser.wait(lambda: list(totals(browser))[:3] == ["team-20/", "team-30/", "team-01/"], "the prefixes with a queue first")
    browser.follow("#totals", "team-30/")
    browser.wait_for_resources(QUEUED[-1])
    browser.wait_for_match("#filters", r"With a queue\s*1\s*Lost\s*Refused")

    browser.follow(".breadcrumbs", "All resources")
    choose_filter(browser, "lost")
    browser.wait_for_resources(LOST)
    browser.wait(lambda: browser.text("#state") == "", "no remark, because this list is complete")
    choose_filter(browser, "refused")
    browser.wait_for_text("#state", "No resource matches")


def test_totals_of_a_truncated_scan_are_marked_as_lower_bounds(browser, ui):
    browser.open(ui.url)
    change_responses(browser, "/api/history", {"is_scan_truncated": True})
    browser.wait_for_text("#totals", "cover only the first 5,000 resources")
    assert "121+" in browser.text("#filters")
    assert "5,000+ have claims" in browser.text("#state")


def test_a_team_lands_on_its_prefix_without_an_error(browser, cluster):
    browser.open(cluster.start_shared_ui().origin)
    browser.wait_for_text("#state h2", "Sign in")
    browser.run(
        """const state = document.querySelector('#state');
        window.seen = [];
        new MutationObserver(() => seen.push(state.textContent)).observe(state, { subtree: true, childList: true, characterData: true });"""
    )
    sign_in(browser, TEAM)
    wait_for_total(browser, "166 166 0")
    assert browser.resources() == [name for name in JOBS if "team-07" in name][:100]
    assert not [text for text in browser.run("return seen") if "permission" in text]
    assert browser.texts(".breadcrumbs a") == [], "the team may not inspect the levels above"

    browser.tab_to("Sign out")
    browser.press(ENTER)
    sign_in(browser, OPERATOR)
    wait_for_total(browser, "5,000 5,000 121")
    assert browser.texts("#scopes") == []


def test_a_team_switches_between_its_prefixes_and_exact_names(browser, team_ui):
    browser.open(team_ui.url)
    browser.wait_for_text("#scopes [aria-current=true]", "apps/team-07/")
    browser.follow("#scopes", "apps/team-30/reports/")
    browser.wait_for_resources(*REPORTS[-6:])
    browser.follow("#scopes", "deploy")
    browser.wait_for_resources("deploy")
    browser.press("/", "apps/team-3")
    browser.wait_for_resources(*REPORTS[-6:])
    browser.press("1")
    browser.wait_for_text("#state", "You need the “inspect” permission")
    browser.press(ESCAPE)
    wait_for_total(browser, "166 166 0")


def test_a_team_keeps_its_prefix_while_no_server_reports_its_permissions(browser, team_ui):
    browser.open(team_ui.url)
    wait_for_total(browser, "166 166 0")
    change_responses(browser, "/api/health", {"principal": "", "inspectable": [], "verdict": "down"})
    browser.wait_for_match("#verdict", "[Dd]own")
    assert browser.text("#scopes [aria-current=true]") == "apps/team-07/"


def test_the_details_name_principals_only_to_a_viewer_who_may_see_them(browser, ui, team_ui):
    browser.show(ui, QUEUED[-1])
    for part in (".holder", "[data-key=Waiting]", ".event"):
        browser.wait_for_match(f"#panel {part}", r"Principal\s+bearer:oncall")
    browser.open(f"{ui.url}&range=3600")
    browser.wait_for_match("#panel .event", r"The lease of thief was released by force.*Principal\s+bearer:oncall")
    browser.show(team_ui, QUEUED[-1])
    assert "Principal" not in browser.text("#panel")


def test_a_narrow_window_shows_the_totals_above_the_list_without_horizontal_scrolling(browser, ui, team_ui):
    browser.resize(390, 800)
    for url, figures in [(f"{ui.url}&prefix=apps/", "4,980 4,980 121"), (ui.url, "5,000 5,000 121"), (team_ui.url, "166 166 0")]:
        browser.open(url)
        wait_for_total(browser, figures)
        browser.wait_for_text("#viewer", "bearer:")
        assert browser.run("const [a, b] = ['totals', 'timeline'].map(id => document.getElementById(id).offsetTop); return a < b")
        assert not browser.run("return [...document.querySelectorAll('html, #totals > div')].some(node => node.scrollWidth > node.clientWidth)")
