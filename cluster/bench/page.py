"""What the web page costs with 5,000 nodes that change 200 times a second.

The page asks one follower while one event stream, with details, reads from the other:
both do the same work otherwise. Frames are timed by the processor time of the page's
main thread, which other programs on the machine do not inflate, and by the clock.
"""

import asyncio
import itertools
import json
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import aiohttp

from cluster.bench.cluster import (
    cpu_s_of,
    eligibility_writes,
    get,
    laid_out_cluster,
    register_in_batches,
)
from cluster.bench.load import Request
from cluster.bench.report import Figure
from cluster.browser import CHROMIUM, NO_CHROMIUM, running_browser
from cluster.checkers.growth import memory_mib
from nodestate.processes import ServerFiles

NODES: Final = 5000
CHANGES_PER_S: Final = 200
SECONDS: Final = 180
"""Long enough for the page's history to reach its limit."""
QUICK_SECONDS: Final = 15
EVERY_FRAME: Final = "(function again() { requestAnimationFrame(again); })()"
TRACED_S: Final = 15


def measure_page(*, is_quick: bool) -> Iterator[Figure]:
    """Open the Fleet view, and close and open nodes while it is watched."""
    if CHROMIUM is None:
        print(f"  skipped: {NO_CHROMIUM}")
        return
    with laid_out_cluster() as cluster, ThreadPoolExecutor(1) as thread:
        cluster.start()
        register_in_batches(cluster.leader, range(NODES))
        followers = [one for one in cluster.processes if one.files != cluster.leader]
        with_page, with_stream = (one.files for one in followers)
        writes = itertools.cycle(eligibility_writes(range(NODES)))

        def change(seconds: int) -> float:
            some = list(itertools.islice(writes, seconds * CHANGES_PER_S))
            changing = _change(cluster.leader, with_stream, some)
            return thread.submit(asyncio.run, changing).result()

        with running_browser() as browser:
            page = browser.new_page(viewport={"width": 1440, "height": 900})
            page.goto(with_page.url)
            page.get_by_role("application").wait_for()
            shown_ms = page.evaluate("performance.now()")
            page.get_by_text("more joined").first.wait_for()

            seconds = QUICK_SECONDS if is_quick else SECONDS
            before_s = [cpu_s_of(one.pid) for one in followers]
            rate = change(seconds)
            page_ms, stream_ms = (
                (cpu_s_of(one.pid) - start_s) * 1000 / seconds
                for one, start_s in zip(followers, before_s, strict=True)
            )
            system = browser.new_browser_cdp_session().send("SystemInfo.getProcessInfo")
            tabs = [one for one in system["processInfo"] if one["type"] == "renderer"]
            tab_mib = memory_mib(max(tabs, key=lambda one: one["cpuTime"])["id"])
            page.request_gc()
            heap = page.context.new_cdp_session(page).send("Runtime.getHeapUsage")

            browser.start_tracing(page=page, categories=["devtools.timeline"])
            page.evaluate(EVERY_FRAME)
            change(TRACED_S)
            trace = browser.stop_tracing()
            # A page that had dropped changes would not arrive at this.
            closed = get(cluster.leader, "/v1/nodes")[0].count(b'"ineligible"')
            page.get_by_role("button", name=f"{closed:,} closed", exact=True).wait_for()

    for name, title, value, unit in (
        ("shown", f"until {NODES:,} nodes are shown", shown_ms, "ms"),
        ("changes", "changes made", rate, "/s"),
        ("memory", "memory of its tab, PSS", tab_mib, "MB"),
        ("heap", "live JavaScript objects in that", heap["usedSize"] / 2**20, "MB"),
        ("server", "processor time a second of its server", page_ms, "ms"),
        ("stream", "the same with one event stream instead", stream_ms, "ms"),
    ):
        yield Figure(
            name=f"page_{name}", title=f"page: {title}", value=value, unit=unit
        )
    yield from _frames(trace)


async def _change(
    leader: ServerFiles, streaming: ServerFiles, writes: list[Request]
) -> float:
    """Write at a steady pace while reading a stream; return the writes a second."""
    async with aiohttp.ClientSession(raise_for_status=True) as session:

        async def write(request: Request) -> None:
            async with session.put(leader.url + request.path, data=request.body) as put:
                await put.read()

        async def read() -> None:
            _, index = get(streaming, "/v1/nodes?per_page=1")
            url = f"{streaming.url}/v1/event/stream?details=true&index={index + 1}"
            async with session.get(url) as stream:
                while await stream.content.readany():
                    pass

        start = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(read())
            for number, request in enumerate(writes):
                await asyncio.sleep(start + number / CHANGES_PER_S - time.monotonic())
                tasks.create_task(write(request))
            reading.cancel()
        return len(writes) / (time.monotonic() - start)


def _frames(trace: bytes) -> Iterator[Figure]:
    """Yield the time from one frame to the next; a trace counts in microseconds."""
    events = json.loads(trace)["traceEvents"]
    frames = [one for one in events if one["name"] == "FireAnimationFrame"]
    for key, name, kind in (("tts", "cpu", "processor time"), ("ts", "wall", "clock")):
        starts = sorted(one[key] / 1000 for one in frames if key in one)
        took_ms = [after - before for before, after in itertools.pairwise(starts)]
        yield Figure(
            name=f"page_frame_{name}",
            title=f"page: longest frame, {kind}",
            value=max(took_ms),
            unit="ms",
            p50_ms=statistics.median(took_ms),
            p99_ms=statistics.quantiles(took_ms, n=100)[-1],
        )
