"""What an operator sees and does in the page."""

import signal

from browser import DOWN, ENTER, ESCAPE, LEFT, UP
from fixtures import ClusterTest, Page, PageTest
from testkit import LEASEHOLD, Process, wait_for


class Commands(PageTest):
    def test_the_late_write_of_the_demo_appears(self):
        page = Page(Process(self.folder, "demo", [LEASEHOLD, "demo", "--ui"], ending=signal.SIGTERM))
        self.addCleanup(page.process.stop)
        self.browser.open(page.url)
        self.browser.wait_for_match("#panel", r"refused a late write\s+It had token \S+ of A, but the store had seen"
                                              r".*Granted to B.*The lease of A expired.*Granted to A")
        self.assertEqual(self.names(), ["account/42"])
        self.assertIn("Late write refused", self.browser.text("#rows"))
        self.assertEqual(self.browser.console(), [])

    def test_dev_serves_an_empty_cluster_with_a_command_to_try(self):
        command = [LEASEHOLD, "dev", "--", "sh", "-c", 'echo "$LEASEHOLD_UI"; exec sleep 600']
        page = Page(Process(self.folder, "dev", command, ending=signal.SIGTERM))
        self.addCleanup(page.process.stop)
        self.browser.open(page.url)
        self.browser.wait_for_text("#state", "leasehold lock jobs/report")
        self.browser.wait_for_text("#verdict", "The cluster survives the loss of one node.")
        self.browser.wait_for_match("#servers", r"node-1.*node-2.*node-3.*store.*Writes\s+accepted")


class Leases(ClusterTest):
    def open_force_dialog(self):
        self.browser.tab_to("Force release…")
        self.browser.press(ENTER)

    def wait_for_refresh(self):
        """Waits until the time that a lease has left has been drawn again."""
        before = self.browser.text("#panel .holder")
        self.browser.wait(lambda: self.browser.text("#panel .holder") != before, "a refresh")

    def test_a_forced_release_works_by_keyboard_and_appears_with_its_reason(self):
        token = self.cluster.acquire("deploy/web", "ci-1")
        self.browser.open(self.page.url)
        self.browser.press("/", "deploy/")
        self.wait_for_names("deploy/web")
        self.browser.press(DOWN, ENTER)
        self.browser.wait_for_text("#panel .holder", "ci-1")
        self.open_force_dialog()
        self.assertRegex(self.browser.text("dialog"), rf"(?s)deploy/web.*ci-1.*{token}")
        self.browser.press(ENTER)
        self.assertTrue(self.cluster.is_held("deploy/web", token), "without a reason nothing happens")
        self.browser.press("the runner hangs", ENTER)
        self.browser.wait_for_text("#panel", "The lease of ci-1 was released by force")
        self.browser.wait_for_text("#panel .event", "(bearer:oncall) ended it: the runner hangs")
        self.assertFalse(self.cluster.is_held("deploy/web", token))

    def test_an_open_dialog_does_not_end_the_lease_of_the_next_holder(self):
        first = self.cluster.acquire("race", "first")
        self.show("race")
        self.open_force_dialog()
        self.cluster.run("release", "race", "--token", first)
        second = self.cluster.acquire("race", "second")
        self.browser.wait_for_text("#panel .holder", "second")
        self.assertIn(first, self.browser.text("dialog"))
        self.browser.press("too late", ENTER)
        self.browser.wait(lambda: self.browser.text("dialog .error"), "an error in the dialog")
        self.assertTrue(self.cluster.is_held("race", second))

    def test_tokens_above_2_to_the_53_are_exact(self):
        tokens = [self.cluster.acquire("pool", holder, "--slots", 2) for holder in ("one", "two")]
        self.assertEqual(float(tokens[0]), float(tokens[1]), "as numbers, the tokens would be equal")
        self.show("pool")
        self.browser.wait(lambda: sorted(self.browser.texts("#panel .token")) == tokens, "both tokens")
        self.open_force_dialog()
        self.browser.run("document.querySelector(`input[value='${arguments[0]}']`).click()", tokens[1])
        self.browser.press("only the second", ENTER)
        self.browser.wait_for_text("#panel", "The lease of two was released by force")
        self.assertEqual([self.cluster.is_held("pool", token) for token in tokens], [True, False])

    def test_a_search_narrows_the_list_and_its_link_shows_the_same_in_another_tab(self):
        for resource in ("shop/cart", "shop/stock", "mail/out"):
            self.cluster.acquire(resource, "worker")
        self.browser.open(self.page.url)
        self.wait_for_name("mail/out")
        self.browser.press("/", "shop/")
        self.wait_for_names("shop/cart", "shop/stock")
        self.browser.press(DOWN, DOWN, ENTER)
        self.browser.devtools("Browser.grantPermissions", permissions=["clipboardReadWrite", "clipboardSanitizedWrite"])
        self.browser.tab_to("Copy link")
        self.browser.press(ENTER)
        self.browser.wait_for_text("#toast", "copied")
        link = self.browser.run("return navigator.clipboard.readText()")
        self.assertRegex(link, r"/#prefix=shop/&resource=shop/stock&time=[-\dT:]+Z&range=\d+$")
        self.assertNotIn(self.page.key, self.browser.run("return location.href"))

        self.use_new_tab()
        self.browser.open(link)
        self.wait_for_names("shop/cart", "shop/stock")
        self.assertEqual(self.browser.text("#panel h2"), "shop/stock")
        self.assertEqual(self.browser.run("return location.href"), link)

    def test_a_past_time_shows_who_held_then(self):
        token = self.cluster.acquire("nightly", "earlier")
        self.show("nightly")
        self.wait_for_refresh()
        time = self.browser.run("return new Date().toISOString()")
        self.wait_for_refresh()
        self.cluster.run("release", "nightly", "--token", token)
        self.cluster.acquire("nightly", "later")
        self.browser.wait_for_text("#panel .holder", "later")
        self.browser.tab_to("Go to…")
        self.browser.press(ENTER, time, ENTER)
        self.browser.wait_for_text("#panel section[data-key^='Held at']", "earlier")
        self.assertIn(f"earlier at {time[11:19]}", self.browser.text("#rows"))
        self.browser.press(LEFT)
        self.assertNotIn(time, self.browser.run("return location.hash"))
        self.browser.tab_to("Back to now")
        self.browser.press(ENTER)
        self.assertNotIn("time=", self.browser.run("return location.hash"))

    def test_the_queue_is_shown_in_its_order(self):
        self.cluster.acquire("queue", "holder")
        self.show("queue")
        for name in ("zeta", "alpha"):
            self.cluster.spawn(name, "acquire", "queue", "--holder", name, "--wait", "forever")
            self.browser.wait_for_text("#rows", f"{name} waits")
        self.assertRegex(self.browser.text("#panel [data-key=Waiting]"), r"(?s)1\s+zeta.*2\s+alpha")

    def test_of_1024_shards_each_shows_its_owner_or_that_it_has_none(self):
        workers = ["<img src=x onerror=alert(1)>", "__proto__", *(f"worker-{number}" for number in range(10, 28))]
        # An answer has the details of only 101 leases.
        tokens = self.cluster.acquire_slots("orders", 1024, sorted(workers * 6))
        for slot in (24, 25, 26, 84):
            self.cluster.run("release", "orders", "--token", tokens[slot])
        self.browser.open(f"{self.page.url}&prefix=orders")
        self.browser.wait_for_text(".shares", "No owner: #24–26, #84, #120–1023")
        self.cluster.acquire("orders", "worker-27", "--slots", 1024)
        self.browser.wait_for_text(".shares", "worker-27: #24, #114–119")
        sizes = dict.fromkeys(workers, "6") | {"worker-12": "3", "worker-22": "5", "worker-27": "7"}
        self.assertEqual(self.browser.texts(".shares g .bold"), [*sizes.values(), "907"])

        self.browser.press("/", "orders#110")
        self.browser.wait_for_text("#rows .label", "#110: held by worker-26")
        self.assertIn("worker-26 holds it now", self.browser.text("#rows"), "the lane of #110 must not look free")
        self.browser.press(ENTER)
        self.browser.wait_for_text("#panel", "907 slots, no owner: #25–26, #84, #120–1023")
        self.assertEqual(self.browser.texts("#panel [data-key='Owners now'] .line"),
                         [f"{name}\n{size} slots" for name, size in sizes.items()])
        for slot, owner in {0: f"held by {workers[0]}", 84: "no owner"}.items():
            self.browser.open(f"{self.page.url}&resource=orders%23{slot}")
            self.browser.wait_for_text("#rows .label", f"#{slot}: {owner}")
        self.assertIsNone(self.browser.run("return document.querySelector('img')"))

    def test_focus_and_selected_text_survive_a_refresh(self):
        token = self.cluster.acquire("steady/b", "worker", ttl="9m")
        self.browser.open(f"{self.page.url}&prefix=steady/")
        self.wait_for_names("steady/b")
        self.browser.press(DOWN, ENTER)
        self.browser.wait_for_text("#panel .token", token)
        self.browser.run("getSelection().selectAllChildren(document.querySelector('#panel .token'))")
        self.cluster.acquire("steady/a", "worker")
        self.wait_for_names("steady/a", "steady/b")
        self.wait_for_refresh()
        self.assertEqual(self.browser.run("return String(getSelection())"), token)
        self.assertIn("steady/b", self.browser.focused())
        self.browser.press(UP, ENTER)
        self.assertEqual(self.browser.text("#panel h2"), "steady/a")
        self.browser.press(ESCAPE)
        self.assertEqual(self.browser.text("#panel h2"), "Overview")

    def test_a_phone_needs_no_horizontal_scrolling(self):
        self.cluster.acquire("long/" + "name" * 50, "holder" * 40, "--note", "note" * 200)
        self.browser.resize(390, 800)
        self.addCleanup(self.browser.resize, 1440, 900)
        self.show("long/" + "name" * 50)
        self.assertFalse(self.browser.run("return [...document.querySelectorAll('html, #panel > div')]"
                                          ".some(node => node.scrollWidth > node.clientWidth)"))

    def test_a_missing_right_is_named_and_a_narrower_prefix_works(self):
        self.cluster.acquire("billing/invoices", "worker")
        self.browser.open(self.cluster.serve_page("--bearer-file", self.folder / "tenant").url)
        self.browser.wait_for_text("#state", "You need the right “inspect”")
        self.assertIn("narrower prefix", self.browser.text("#state"))
        self.browser.press("/", "billing/")
        self.wait_for_names("billing/invoices")
        self.browser.press(ENTER)
        self.browser.wait_for_text("#panel .holder", "worker")
        self.assertEqual(self.browser.texts("#panel button:disabled"), ["Force release…"])

    def test_the_page_keeps_its_data_and_says_so_when_the_command_has_ended(self):
        self.cluster.acquire("kept", "worker")
        page = self.cluster.serve_page()
        self.browser.open(f"{page.url}&prefix=kept")
        self.wait_for_names("kept")
        page.process.stop()
        self.browser.wait_for_text("#verdict", "No connection")
        self.browser.wait_for_text("#notices", "Outdated since")
        self.assertEqual(self.names(), ["kept"])


class NoLeader(ClusterTest):
    def test_without_a_leader_the_history_stays_and_holders_are_outdated(self):
        self.cluster.run("release", "job", "--token", self.cluster.acquire("job", "earlier"))
        self.cluster.acquire("job", "later")
        self.show("job")
        survivor = self.cluster.leader()
        for node in self.cluster.nodes:
            if node is not survivor:
                node.stop(signal.SIGKILL)
        self.browser.wait_for_text("#verdict", "No leader")
        # A page that starts now has no older answer to show.
        self.show("job")
        self.browser.wait_for_text("#notices", "The cluster has no leader")
        self.assertIn("earlier released its lease", self.browser.text("#panel"))
        self.assertRegex(self.browser.text("#panel .holder"), r"(?s)later.*Outdated")
        self.browser.wait_for_match("#findings", "Down: MEMBER_MISSING.*2 of 3 nodes do not answer.*Remedy")
        self.assertEqual(self.browser.texts("#servers .tag").count("no answer"), 2)


class ManyLeases(ClusterTest):
    def test_of_100000_leases_the_page_shows_100_and_finds_any_other(self):
        self.cluster.acquire("zebra", "last")
        self.cluster.run("force-release", "yak", "--token", self.cluster.acquire("yak", "lost"), "--reason", "a test")
        self.cluster.acquire("yak", "next")
        load = self.cluster.spawn("bench", "bench", "hold", "--resources", 100_000, "--clients", 1000,
                                  "--ttl", "1h", "--duration", "1h")
        wait_for(lambda: any(node["claims"] > 100_000 for node in self.cluster.status().values()), "all leases", load,
                 pause=1)
        self.browser.open(f"{self.page.url}&range=3600")
        self.browser.wait_for_match("#state", "The cluster has 100,002 claims.*at most 100 resources")
        self.assertEqual(len(self.names()), 100)
        self.assertNotIn("zebra", self.names())
        self.assertIn("select it to see its holder", self.browser.text("#rows [data-key=yak]"), "yak is not free")
        self.browser.press("/", "zeb")
        self.wait_for_names("zebra")
