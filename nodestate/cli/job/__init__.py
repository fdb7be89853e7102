"""Commands for jobs and what they run: `job`, `deployment`, `alloc`, `eval` and `service`.

Three terms recur here. A *parent* is a periodic or parameterized job, which runs nothing itself.
Its *children* are the jobs that are launched or dispatched from it. A *submission* is the source
file of a job with its variables, which the servers keep beside the job.
"""
