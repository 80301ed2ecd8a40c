"""Functions as jobs, and the processes of `gimmal worker`. This package uses only the public API of `gimmal`.

`app` has the decorators. `supervisor` starts and replaces processes, and `process` runs the jobs in one of them.
"""
