"""The benchmark `page`: what the web page costs with 5,000 nodes and 200 changes a second.

The page reads from one follower, and a client reads a detailed event stream from the other, so that
the costs of the two can be compared. Frames are timed by the clock, and by the processor time of
the page's main thread, which other programs on the machine do not inflate.
"""

import asyncio
import itertools
import json
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import aiohttp

from cluster.bench.cluster import (
    BenchCluster,
    cpu_s_of,
    eligibility_writes,
    laid_out_cluster,
)
from cluster.bench.load import Request
from cluster.bench.report import Report
from cluster.checkers.growth import memory_mib

NODES: Final = 5000
CHANGES_PER_S: Final = 200
SECONDS: Final = 180
QUICK_SECONDS: Final = 15
EVERY_FRAME: Final = "(function again() { requestAnimationFrame(again); })()"
TRACED_S: Final = 15


def measure_page(report: Report, *, is_quick: bool) -> None:
    """Open the Fleet view, and toggle nodes' eligibility while it is shown."""
    # Playwright is slow to import, and every command of the lab loads this module.
    from cluster.browser import CHROMIUM, NO_CHROMIUM, running_browser  # noqa: PLC0415  see above

    if CHROMIUM is None:
        print(f"  skipped: {NO_CHROMIUM}")
        return
    with laid_out_cluster() as cluster, ThreadPoolExecutor(1) as thread:
        cluster.start()
        cluster.register(range(NODES))
        followers = cluster.followers
        writes = itertools.cycle(eligibility_writes(0, NODES))

        def change(seconds: int) -> float:
            some = list(itertools.islice(writes, seconds * CHANGES_PER_S))
            return thread.submit(asyncio.run, _change(cluster, some)).result()

        with running_browser() as browser:
            page = browser.new_page(viewport={"width": 1440, "height": 900})
            page.goto(followers[1].files.url)
            page.get_by_role("application").wait_for()
            shown_ms = page.evaluate("performance.now()")
            page.get_by_text("more joined").first.wait_for()

            seconds = QUICK_SECONDS if is_quick else SECONDS
            before_s = [cpu_s_of(one.pid) for one in followers]
            rate = change(seconds)
            stream_ms, page_ms = (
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
            # A page that had dropped changes would never show this count.
            closed = cluster.get("/v1/nodes").count(b'"ineligible"')
            page.get_by_role(
                "button", name=f"{closed:,} ineligible", exact=True
            ).wait_for()

    for name, title, value, unit in (
        ("shown", f"until {NODES:,} nodes are shown", shown_ms, "ms"),
        ("changes", "changes made", rate, "/s"),
        ("memory", "memory of its tab, PSS", tab_mib, "MB"),
        ("heap", "live JavaScript objects in that", heap["usedSize"] / 2**20, "MB"),
        ("server", "processor time a second of its server", page_ms, "ms"),
        ("stream", "the same with one event stream instead", stream_ms, "ms"),
    ):
        report.add(f"page_{name}", f"page: {title}", value, unit)
    _add_frames(report, trace)


async def _change(cluster: BenchCluster, writes: list[Request]) -> float:
    """Write at a steady pace while reading a stream; return the writes a second."""
    leader, streaming = cluster.leader.files, cluster.process("follower").files
    async with aiohttp.ClientSession(raise_for_status=True) as session:

        async def write(request: Request) -> None:
            async with session.put(leader.url + request.path, data=request.body) as put:
                await put.read()

        async def read() -> None:
            index = cluster.index(role="follower")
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


def _add_frames(report: Report, trace: bytes) -> None:
    """Report the times between the page's frames, from a browser trace in microseconds."""
    events = json.loads(trace)["traceEvents"]
    frames = [one for one in events if one["name"] == "FireAnimationFrame"]
    for key, name, kind in (("tts", "cpu", "processor time"), ("ts", "wall", "clock")):
        starts = sorted(one[key] / 1000 for one in frames if key in one)
        took_ms = [after - before for before, after in itertools.pairwise(starts)]
        p50, p99 = statistics.median(took_ms), statistics.quantiles(took_ms, n=100)[-1]
        title = f"page: longest frame, {kind}"
        report.add(f"page_frame_{name}", title, max(took_ms), "ms", "", p50, p99)
