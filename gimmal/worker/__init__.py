"""The background job framework: `@app.job` and `gimmal worker`. It uses only the public API of `gimmal`.

`app` has the decorators. `supervisor` starts and replaces processes, and `process` runs the jobs in one of them.
"""
