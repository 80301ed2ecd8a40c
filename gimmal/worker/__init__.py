"""The background job framework: `@app.job` and `gimmal worker`.

`app` has the decorators, which make a `definition` of each function, and a `job` that enqueues it. `supervisor` starts
and replaces processes, `process` consumes the jobs in one of them, and `attempt` calls a function and commits.
"""
