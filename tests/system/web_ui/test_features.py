"""What an operator sees and does in the web UI."""

import re
import signal

from browser import DOWN, ENTER, ESCAPE, LEFT, UP
from testkit import LEASEHOLD, Process, wait_for
from ui_cluster import SecureCluster, UiServer


def test_the_web_ui_shows_the_stale_write_from_the_demo(directory, browser):
    ui = UiServer(Process(directory, "demo", [LEASEHOLD, "demo", "--ui"], stop_signal=signal.SIGTERM))
    browser.open(ui.url)
    browser.wait_for_match(
        "#panel",
        r"refused a late write\s+It had token \S+ of A, but the store had seen"
        r".*Granted to B.*The lease of A expired.*Granted to A",
    )
    assert browser.resources() == ["account/42"]
    assert "Late write refused" in browser.text("#rows")
    assert browser.console() == []


def test_the_web_ui_suggests_a_command_for_an_empty_dev_cluster(directory, browser):
    command = [LEASEHOLD, "dev", "--", "sh", "-c", 'echo "$LEASEHOLD_UI"; exec sleep 600']
    ui = UiServer(Process(directory, "dev", command, stop_signal=signal.SIGTERM))
    browser.open(ui.url)
    browser.wait_for_text("#state", "leasehold lock jobs/report")
    browser.wait_for_text("#verdict", "The cluster survives the loss of one node.")
    browser.wait_for_match("#servers", r"node-1.*node-2.*node-3.*store.*Writes\s+accepted")


def test_a_suggested_command_keeps_the_backticks_of_a_name(browser, ui):
    command = r"leasehold list -- '-a`id`'\''b/workers/'"
    finding = {"severity": "warning", "reason": "SHARDS_UNOWNED", "problem": "no owner", "remedy": f"`{command}` shows a worker's `at_most`"}
    browser.open(ui.url)
    browser.run(
        """const [finding] = arguments, real = fetch;
        window.fetch = async (...call) => Response.json({ ...await (await real(...call)).json(), findings: [finding] });""",
        finding,
    )
    browser.wait_for_text("#findings", "SHARDS_UNOWNED")
    assert browser.texts("#findings code") == [command, "at_most"]


def open_force_dialog(browser):
    browser.tab_to("Force release…")
    browser.press(ENTER)


def wait_for_refresh(browser):
    """Waits until the remaining time of the lease is redrawn."""
    before = browser.text("#panel .holder")
    browser.wait(lambda: browser.text("#panel .holder") != before, "a refresh")


def test_a_forced_release_works_by_keyboard_and_appears_with_its_reason(browser, cluster, ui):
    token = cluster.acquire("deploy/web", "ci-1")
    browser.open(ui.url)
    browser.press("/", "deploy/")
    browser.wait_for_resources("deploy/web")
    browser.press(DOWN, ENTER)
    browser.wait_for_text("#panel .holder", "ci-1")
    open_force_dialog(browser)
    assert re.search(rf"(?s)deploy/web.*ci-1.*{token}", browser.text("dialog"))
    browser.press(ENTER)
    assert cluster.is_held("deploy/web", token), "without a reason nothing happens"
    browser.press("the runner hangs", ENTER)
    browser.wait_for_text("#panel", "The lease of ci-1 was released by force")
    browser.wait_for_text("#panel .event", "(bearer:oncall) ended it: the runner hangs")
    assert not cluster.is_held("deploy/web", token)


def test_a_revoked_lease_stays_held_and_then_appears_with_its_reason(browser, cluster, ui):
    token = cluster.acquire("deploy/api", "ci-2")
    browser.open(ui.url)
    browser.press("/", "deploy/api")
    browser.wait_for_resources("deploy/api")
    browser.press(DOWN, ENTER)
    browser.wait_for_text("#panel .holder", "ci-2")
    browser.tab_to("Revoke…")
    browser.press(ENTER, "moving it", ENTER)
    browser.wait_for_text("#toast", "is revoked")
    assert cluster.is_held("deploy/api", token)
    cluster.run("release", "deploy/api", "--token", token)
    browser.wait_for_text("#panel", "The lease of ci-2 was revoked")
    browser.wait_for_text("#panel .event", "It was revoked by bearer:oncall: moving it")


def test_a_stale_force_release_dialog_does_not_affect_the_next_holder(browser, cluster, ui):
    first = cluster.acquire("race", "first")
    browser.show(ui, "race")
    open_force_dialog(browser)
    cluster.run("release", "race", "--token", first)
    second = cluster.acquire("race", "second")
    browser.wait_for_text("#panel .holder", "second")
    assert first in browser.text("dialog")
    browser.press("too late", ENTER)
    browser.wait(lambda: browser.text("dialog .error"), "an error in the dialog")
    assert cluster.is_held("race", second)


def test_tokens_above_2_to_the_53_are_exact(browser, cluster, ui):
    tokens = [cluster.acquire("pool", holder, "--slots", 2) for holder in ("one", "two")]
    assert float(tokens[0]) == float(tokens[1]), "as numbers, the tokens would be equal"
    browser.show(ui, "pool")
    browser.wait(lambda: sorted(browser.texts("#panel .token")) == tokens, "both tokens")
    open_force_dialog(browser)
    browser.run("document.querySelector(`input[value='${arguments[0]}']`).click()", tokens[1])
    browser.press("only the second", ENTER)
    browser.wait_for_text("#panel", "The lease of two was released by force")
    assert [cluster.is_held("pool", token) for token in tokens] == [True, False]


def test_a_search_filters_the_list_and_has_a_shareable_url(browser, cluster, ui):
    for resource in ("shop/cart", "shop/stock", "mail/out"):
        cluster.acquire(resource, "worker")
    browser.open(ui.url)
    browser.wait_for_resource("mail/out")
    browser.press("/", "shop/")
    browser.wait_for_resources("shop/cart", "shop/stock")
    browser.press(DOWN, DOWN, ENTER)
    browser.devtools("Browser.grantPermissions", permissions=["clipboardReadWrite", "clipboardSanitizedWrite"])
    browser.tab_to("Copy link")
    browser.press(ENTER)
    browser.wait_for_text("#toast", "copied")
    link = browser.run("return navigator.clipboard.readText()")
    assert re.search(r"/#prefix=shop/&resource=shop/stock&time=[-\dT:]+Z&range=\d+$", link)
    assert ui.key not in browser.run("return location.href")

    browser.new_tab()
    browser.open(link)
    browser.wait_for_resources("shop/cart", "shop/stock")
    assert browser.text("#panel h2") == "shop/stock"
    assert browser.run("return location.href") == link


def test_selecting_a_past_time_shows_the_holder_at_that_time(browser, cluster, ui):
    token = cluster.acquire("nightly", "earlier")
    browser.show(ui, "nightly")
    wait_for_refresh(browser)
    time = browser.run("return new Date().toISOString()")
    wait_for_refresh(browser)
    cluster.run("release", "nightly", "--token", token)
    cluster.acquire("nightly", "later")
    browser.wait_for_text("#panel .holder", "later")
    browser.tab_to("Go to…")
    browser.press(ENTER, time, ENTER)
    browser.wait_for_text("#panel section[data-key^='Held at']", "earlier")
    assert f"earlier at {time[11:19]}" in browser.text("#rows")
    browser.press(LEFT)
    assert time not in browser.run("return location.hash")
    browser.tab_to("Back to now")
    browser.press(ENTER)
    assert "time=" not in browser.run("return location.hash")


def test_waiters_are_shown_in_queue_order(browser, cluster, ui):
    cluster.acquire("queue", "holder")
    browser.show(ui, "queue")
    for name in ("zeta", "alpha"):
        cluster.spawn(name, "acquire", "queue", "--holder", name, "--wait", "forever")
        browser.wait_for_text("#rows", f"{name} waits")
    assert re.search(r"(?s)1\s+zeta.*2\s+alpha", browser.text("#panel [data-key=Waiting]"))


def test_ownership_is_shown_for_each_of_1024_shards(browser, cluster, ui):
    workers = ["<img src=x onerror=alert(1)>", "__proto__", *(f"worker-{number}" for number in range(10, 28))]
    # A response has the details of only 101 leases.
    tokens = cluster.acquire_slots("orders", 1024, sorted(workers * 6))
    for slot in (24, 25, 26, 84):
        cluster.run("release", "orders", "--token", tokens[slot])
    browser.open(f"{ui.url}&prefix=orders")
    browser.wait_for_text(".shares", "No owner: #24–26, #84, #120–1023")
    cluster.acquire("orders", "worker-27", "--slots", 1024)
    browser.wait_for_text(".shares", "worker-27: #24, #114–119")
    sizes = dict.fromkeys(workers, "6") | {"worker-12": "3", "worker-22": "5", "worker-27": "7"}
    assert browser.texts(".shares g .bold") == [*sizes.values(), "907"]

    browser.press("/", "orders#110")
    browser.wait_for_text("#rows .label", "#110: held by worker-26")
    assert "worker-26 holds it now" in browser.text("#rows"), "the lane of #110 must not look free"
    browser.press(ENTER)
    browser.wait_for_text("#panel", "907 slots, no owner: #25–26, #84, #120–1023")
    assert browser.texts("#panel [data-key='Owners now'] .line") == [f"{name}\n{size} slots" for name, size in sizes.items()]
    for slot, owner in {0: f"held by {workers[0]}", 84: "no owner"}.items():
        browser.open(f"{ui.url}&resource=orders%23{slot}")
        browser.wait_for_text("#rows .label", f"#{slot}: {owner}")
    assert browser.run("return document.querySelector('img')") is None


def test_a_shard_group_is_one_row_and_hides_no_other_resource(browser, cluster, ui):
    join = lambda group, name: cluster.acquire(f"fold/{group}/workers/{name}", name, "--note", "shards=8", ttl="9m")
    cluster.acquire("fold/busy", "w0", "--slots", 8, ttl="9m")
    cluster.run("release", "fold/busy/workers/gone", "--token", join("busy", "gone"))
    # A response has only 100 resources.
    for group, workers in {"busy": 101, "idle": 2}.items():
        for number in range(workers):
            join(group, f"w{number}")
    cluster.acquire("fold/last", "worker", ttl="9m")
    browser.open(f"{ui.url}&prefix=fold/")
    browser.wait_for_resources("fold/busy", "fold/idle", "fold/last")
    assert "1 of 8 slots · 101 workers" in browser.text("#rows") and "2 workers" in browser.text("#rows")
    browser.open(f"{ui.url}&prefix=fold/&resource=fold/idle")
    browser.wait_for_text("#panel", "Show 2 workers")
    browser.run("document.querySelector('[data-action=showWorkers]').click()")
    browser.wait_for_resources("fold/idle/workers/w0", "fold/idle/workers/w1")


def test_focus_and_selected_text_survive_a_refresh(browser, cluster, ui):
    token = cluster.acquire("steady/b", "worker", ttl="9m")
    browser.open(f"{ui.url}&prefix=steady/")
    browser.wait_for_resources("steady/b")
    browser.press(DOWN, ENTER)
    browser.wait_for_text("#panel .token", token)
    browser.run("getSelection().selectAllChildren(document.querySelector('#panel .token'))")
    cluster.acquire("steady/a", "worker")
    browser.wait_for_resources("steady/a", "steady/b")
    wait_for_refresh(browser)
    assert browser.run("return String(getSelection())") == token
    assert "steady/b" in browser.focused()
    browser.press(UP, ENTER)
    assert browser.text("#panel h2") == "steady/a"
    browser.press(ESCAPE)
    assert browser.text("#panel h2") == "Overview"


def test_the_mobile_layout_needs_no_horizontal_scrolling(browser, cluster, ui):
    cluster.acquire("long/" + "name" * 50, "holder" * 40, "--note", "note" * 200)
    browser.resize(390, 800)
    browser.show(ui, "long/" + "name" * 50)
    assert not browser.run("return [...document.querySelectorAll('html, #panel > div')].some(node => node.scrollWidth > node.clientWidth)")


def test_a_missing_permission_is_reported_and_the_own_prefix_works(browser, cluster):
    cluster.acquire("billing/invoices", "worker")
    browser.open(cluster.start_ui("--bearer-file", cluster.directory / "tenant").url + "&prefix=shop/")
    browser.wait_for_text("#state", "You need the “inspect” permission")
    assert "one of your prefixes" in browser.text("#state")
    browser.press("/", "billing/")
    browser.wait_for_resources("billing/invoices")
    browser.press(ENTER)
    browser.wait_for_text("#panel .holder", "worker")
    assert browser.texts("#panel button:disabled") == ["Revoke…", "Force release…"]


def test_the_web_ui_shows_cached_data_with_a_warning_when_its_server_exits(browser, cluster):
    cluster.acquire("kept", "worker")
    ui = cluster.start_ui()
    browser.open(f"{ui.url}&prefix=kept")
    browser.wait_for_resources("kept")
    ui.process.stop()
    browser.wait_for_text("#verdict", "No connection")
    browser.wait_for_text("#notices", "Outdated since")
    assert browser.resources() == ["kept"]


def test_without_a_leader_the_history_stays_visible_and_holders_are_marked_outdated(directory, browser):
    cluster = SecureCluster(directory)
    ui = cluster.start_ui()
    cluster.run("release", "job", "--token", cluster.acquire("job", "earlier"))
    cluster.acquire("job", "later")
    browser.show(ui, "job")
    survivor = cluster.leader()
    for node in cluster.nodes:
        if node is not survivor:
            node.stop(signal.SIGKILL)
    browser.wait_for_text("#verdict", "No leader")
    # A web UI that starts now has no cached response to show.
    browser.show(ui, "job")
    browser.wait_for_text("#notices", "The cluster has no leader")
    assert "earlier released its lease" in browser.text("#panel")
    assert re.search(r"(?s)later.*Outdated", browser.text("#panel .holder"))
    browser.wait_for_match("#findings", "Down: MEMBER_MISSING.*2 of 3 nodes do not respond.*Remedy")
    assert browser.texts("#servers .tag").count("no answer") == 2


def test_the_web_ui_lists_100_of_100000_leases_and_can_search_all_of_them(directory, browser):
    cluster = SecureCluster(directory)
    ui = cluster.start_ui()
    cluster.acquire("zebra", "last")
    cluster.run("force-release", "yak", "--token", cluster.acquire("yak", "lost"), "--reason", "a test")
    cluster.acquire("yak", "next")
    load = cluster.spawn("bench", "bench", "hold", "--resources", 100_000, "--clients", 1000, "--ttl", "1h", "--duration", "1h")
    wait_for(lambda: any(node["claims"] > 100_000 for node in cluster.status().values()), "all leases", load, pause=1)
    browser.open(f"{ui.url}&range=3600")
    browser.wait_for_match("#state", "shows 100 resources, but 100,002 have claims")
    assert len(browser.resources()) == 100
    assert "zebra" not in browser.resources()
    assert "select it to see its holder" in browser.text("#rows [data-key=yak]"), "yak is not free"
    browser.press("/", "zeb")
    browser.wait_for_resources("zebra")
