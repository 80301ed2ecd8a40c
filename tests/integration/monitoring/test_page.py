"""The live page in a headless Chromium. With SCREENSHOTS=docs/images, the tests also write their images."""

from selenium.webdriver import Chrome

from gimmal import Client, Queue
from gimmal.testing import LocalCluster
from gimmal.testing.local_cluster import HTTP_PASSWORD
from tests.integration.monitoring.browser import CSS, MARKS, click, screenshot, wait_for_text
from tests.integration.monitoring.http_client import add_dead_letter
from tests.integration.waiting import wait_until

pytestmark = MARKS


def fill(browser: Chrome, queue: Queue, *counts: int) -> None:
    for count in counts:
        queue.produce_many(range(count))
        wait_for_text(browser, "#queues", f"{queue.stats()['pending']:,}")


def add_queues_with_rules(db: Client) -> None:
    calls = db.queue("api-calls", rate=100 / 60, max_in_flight=3)
    calls.produce_many(range(40))
    calls.pause()
    db.queue("reports").schedule("daily", {"kind": "sales"}, cron="30 6 * * *")
    events = db.queue("events", retention=7 * 86_400, retention_length=1_000_000)
    events.produce_many(range(2_500))
    events.create_group("audit", since=0)
    events.delete_group("default")
    events.ack_many(events.consume_many(1_800, group="audit"))


def test_the_page_follows_a_killed_node_and_a_filling_queue(browser: Chrome) -> None:
    with LocalCluster(3, partitions=64, max_memory="256mb", http=True) as cluster, cluster.connect(timeout=30) as db:
        db.set_many({f"page:{number}": "x" * 1_000 for number in range(3_000)})
        emails, thumbnails = db.queue("emails"), db.queue("thumbnails")
        for name, error in {"ada": "550 mailbox unavailable", "alan": "552 mailbox full", "grace": "timeout"}.items():
            add_dead_letter(emails, {"to": f"{name}@example.com", "template": "welcome"}, f"SMTPError: {error}")
        db.queue("reports").produce_many(range(12), delay=600)
        add_queues_with_rules(db)
        browser.get(cluster.urls["n1"])
        for rule in ("paused", "100/min", "3 at a time", "fires in", "retains 7 d, at most 1,000,000", "2,500"):
            wait_for_text(browser, "#queues", rule)
        fill(browser, thumbnails, 140, 30)
        wait_for_text(browser, "#health", "Healthy: 3 nodes, 64 partitions")
        screenshot(browser, "body", "page-healthy")

        cluster.kill("n3")
        fill(browser, thumbnails, 300, 650, 900, 1_200, 1_600)
        wait_for_text(browser, "#health", "Degraded: n3 is down, 64 of 64 partitions are missing a replica")
        wait_until(lambda: len(browser.find_elements(CSS, "#partitions .behind")) == 64, "n3 is out of sync")
        screenshot(browser, "body", "page-node-killed")

        click(browser, "#queues a.bad")
        wait_for_text(browser, "#jobs", "ada@example.com")
        assert browser.find_elements(CSS, "button") == [], "the page of a node is read-only"
        browser.back()

        cluster.start("n3")
        wait_for_text(browser, "#health", "Healthy")
        cluster.kill("n2", "n3")
        wait_for_text(browser, "#health", "Unavailable on n1: no majority: 1 of 3 voters")
        wait_for_text(browser, "#queues-note", "Out of date")
        cluster.kill("n1")
        wait_for_text(browser, "#health", "Out of date: no reply")


def test_a_node_with_credentials_shows_counts_and_refers_to_the_dashboard(browser: Chrome) -> None:
    with LocalCluster(1, partitions=16, http=True, auth=True) as cluster, cluster.connect(timeout=30) as db:
        add_dead_letter(db.queue("emails"), "reset-token")
        browser.get(cluster.urls["n1"].replace("//", f"//any:{HTTP_PASSWORD}@"))
        wait_for_text(browser, "#queues", "emails")
        click(browser, "#queues a.bad")
        wait_for_text(browser, "#pages", "gimmal dashboard")
        wait_for_text(browser, "#dead", "1")
        assert browser.find_elements(CSS, ".stale") == []
        assert "reset-token" not in browser.page_source


def test_markup_stays_text(browser: Chrome) -> None:
    markup = '"><img class=injected src=x onerror=alert(1)>'
    with LocalCluster(1, partitions=16, http=True) as cluster, cluster.connect(timeout=30) as db:
        add_dead_letter(db.queue(markup), markup, markup)
        db.queue("no groups", retention=0.5).create_group("default")
        db.queue("no groups").delete_group("default")
        browser.get(cluster.urls["n1"])
        wait_for_text(browser, "#queues", markup)
        wait_for_text(browser, "#queues", "retains 0.5 s")
        click(browser, "#queues a.bad")
        wait_for_text(browser, "#jobs", markup)
        assert browser.find_elements(CSS, ".injected") == []
        db.queue(markup).produce(f"held {markup}")
        db.queue(markup).consume(f"worker {markup}")
        click(browser, "#running")
        for text in (f"held {markup}", f"worker {markup}"):
            wait_for_text(browser, "#jobs", text)
        assert browser.find_elements(CSS, ".injected") == []
