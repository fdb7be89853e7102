"""Fake spawners: one whose coroutines a test runs by hand, and one that runs them at once."""

import asyncio


class Tasks:
    """A spawner that only queues coroutines; `run` awaits them in order."""

    def __init__(self):
        self.waiting = []

    def spawn(self, coroutine, *, name):
        self.waiting.append(coroutine)

    async def run(self):
        while self.waiting:
            await self.waiting.pop(0)


class RunningTasks:
    """A spawner that runs coroutines as tasks; `error` returns the exception of a failed one."""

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
