"""Tasks that a test runs by hand, or that run by themselves, and what came of them."""

import asyncio


class Tasks:
    """Keeps what was started, to be run by hand."""

    def __init__(self):
        self.waiting = []

    def spawn(self, coroutine, *, name):
        self.waiting.append(coroutine)

    async def run(self):
        while self.waiting:
            await self.waiting.pop(0)


class RunningTasks:
    """Runs tasks, and keeps the first error out of one."""

    def __init__(self):
        self.tasks = []

    def spawn(self, coroutine, *, name):
        self.tasks.append(asyncio.ensure_future(coroutine))

    def running(self):
        return sum(not task.done() for task in self.tasks)

    def error(self):
        for task in self.tasks:
            if task.done() and task.exception() is not None:
                return task.exception()
        return None
