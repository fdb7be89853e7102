"""Tests that the web page waits for answers whose bytes keep coming, and says how old it is.

The page's clock stands still unless a test moves it, and the test sends the bytes of one path.
"""

import json
from datetime import UTC, datetime
from functools import partial

import pytest
from playwright.sync_api import expect

from tests.server.web.driving import headline
from tests.waiting import until

START = datetime(2030, 1, 1, 12, tzinfo=UTC)
STREAM, JOBS = "/v1/event/stream", "/v1/jobs"
LIVE, OLD = "The one node is ready", "Last known: the one node is ready"
# Like a real answer, one of `held` fails when its request is aborted.
HOLD = """(path) => {
  const send = fetch;
  window.held = [];
  window.fetch = async (url, options) => {
    if (new URL(url, location).pathname !== path || options.method) return send(url, options);
    const { signal } = options;
    const start = (body) => {
      held.push({ body, signal });
      signal.addEventListener("abort", () => body.error(signal.reason));
    };
    return new Response(new ReadableStream({ start }));
  };
}"""


@pytest.fixture
def page(own_page, server):
    server.add_node(Name="web1", External=True)
    own_page.clock.install(time=START.timestamp() - 1)
    own_page.clock.pause_at(START)
    return own_page


def open_holding(page, server, path, view=""):
    page.add_init_script(f"({HOLD})({path!r})")
    page.goto(server.url + view)
    until(lambda: page.evaluate("held.length"))


def send(page, text):
    page.evaluate(
        "(text) => held[0].body.enqueue(new TextEncoder().encode(text))", text
    )


def beat(page, **fields):
    send(page, json.dumps({"AgeMs": 0} | fields) + "\n")


def trickle(page, seconds, step_s=2):
    for _ in range(seconds // step_s):
        send(page, " ")
        page.clock.run_for(step_s * 1000)


def run_beating(page, ms):
    beat(page)
    page.clock.run_for(ms)


def beat_until_live(page):
    until(lambda: run_beating(page, 100) or headline(page).inner_text() == LIVE)


def is_given_up(page):
    return page.evaluate("held[0].signal.aborted")


def confirm_probe(page):
    """Leave it to the stream alone how old the page is: each probe says that all is well."""
    page.add_init_script("""const unprobed = fetch;
      window.fetch = async (url, options) =>
        `${url}`.includes("/v1/status/leader") ? Response.json("x") : unprobed(url, options);""")


def test_a_stream_is_silent_only_if_no_byte_comes(server, page):
    confirm_probe(page)
    open_holding(page, server, STREAM)
    beat(page, CaughtUpMs=0)

    trickle(page, 10)

    assert not is_given_up(page)
    expect(headline(page)).to_have_text(OLD)
    beat_until_live(page)
    page.clock.run_for(4000)
    assert is_given_up(page)


def test_a_stream_that_has_caught_up_leaves_its_records_old_until_they_are_read(
    server, page
):
    path = f"/v1/node/{server.client.nodes.read('web1').id}"
    confirm_probe(page)
    open_holding(page, server, STREAM, path.replace("v1/node", "ui/clients"))
    until(lambda: run_beating(page, 100) or "Datacenter" in page.content())
    trickle(page, 6)
    expect(headline(page)).to_have_text(OLD)
    reads = []
    page.route(f"**{path}?*", lambda route: reads.append(route))  # noqa: PLW0108  Playwright marks the handler

    run_beating(page, 1000)

    assert headline(page).inner_text() == OLD
    for one in reads:
        one.continue_()
    page.unroute(f"**{path}?*")
    beat_until_live(page)


def count_reads(page, path):
    page.add_init_script(f"""{{
      const send = fetch;
      window.reads = 0;
      window.fetch = (url, options) => {{
        reads += new URL(url, location).pathname === {path!r};
        return send(url, options);
      }};
    }}""")


def set_hidden(page, is_hidden):
    page.evaluate(
        """(value) => {
          Object.defineProperty(document, "hidden", { value, configurable: true });
          document.dispatchEvent(new Event("visibilitychange"));
        }""",
        is_hidden,
    )


def hide_tab(page):
    set_hidden(page, True)
    page.clock.run_for(6000)
    page.evaluate("held.length = 0")
    set_hidden(page, False)
    until(lambda: page.evaluate("held.length"))


@pytest.mark.parametrize("delay", [hide_tab, partial(trickle, seconds=6)])
def test_a_late_stream_causes_no_audited_read_of_a_variable(server, page, delay):
    page.request.put(f"{server.url}/v1/var/db", data={"Items": {"password": "x"}})
    confirm_probe(page)
    count_reads(page, "/v1/var/db")
    open_holding(page, server, STREAM, "/ui/variables/var/db@default")
    until(lambda: run_beating(page, 100) or "password" in page.content())
    run_beating(page, 1000)
    read_count = page.evaluate("reads")

    delay(page)
    for _ in range(3):
        run_beating(page, 1000)

    assert page.evaluate("reads") == read_count > 0


def test_a_list_may_take_any_time_while_its_bytes_come(server, page):
    open_holding(page, server, JOBS)
    send(page, "[")
    # The other lists are real, and must not be overtaken by the page's clock.
    page.wait_for_load_state("networkidle")

    trickle(page, 30, step_s=10)

    assert not is_given_up(page)
    page.clock.run_for(20_000)
    assert is_given_up(page)


@pytest.mark.parametrize(
    "beats", [False, True], ids=["no_heartbeat", "late_heartbeats"]
)
def test_a_page_whose_stream_falls_behind_is_not_shown_as_live(server, page, beats):
    confirm_probe(page)
    open_holding(page, server, STREAM)

    for second in range(5):
        send(page, json.dumps({"Index": 0, "Events": []}) + "\n")
        if beats:
            beat(page, CaughtUpMs=100 * second)
        page.clock.run_for(1000)

    expect(headline(page)).to_have_text(OLD)


def test_the_time_of_the_last_update_does_not_jump_back(server, page):
    confirm_probe(page)
    open_holding(page, server, STREAM)
    beat(page, CaughtUpMs=0)
    since = page.evaluate(
        "import('/ui/assets/format.js').then((one) => one.clock(Date.now()))"
    )

    for second in range(2):
        beat(page, AgeMs=60_000, CaughtUpMs=1000 * second)
        page.clock.run_for(1000)
    trickle(page, 2)

    expect(page.get_by_role("alert")).to_contain_text(f"Not updated since {since}:")
