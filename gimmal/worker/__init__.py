"""The background job framework: `@app.job` and `gimmal worker`. It uses the client only through the public API.

`app` has the decorators, and `job` enqueues and calls one function. `supervisor` starts and replaces processes, and
`process` runs the jobs in one of them.
"""
