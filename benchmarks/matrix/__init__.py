"""Times each public call through each interface, beside the fastest peer: `python -m benchmarks.matrix`.

The figure of a row is the CPU time of all processes for one call, less what the servers use at rest. A row is named
`family/title/interface`:

| interface | gimmal | peer |
|---|---|---|
| `sync`, `aio` | the two clients, one call at a time | redis-py with hiredis |
| `gw` | redis-py on `gimmal redis` | redis-py |
| `local` | `gimmal.open` | diskcache, which also syncs each write |
| `django` | the cache backend | Django's backend for Redis, without `WAIT` |
| `cli` | a new process | `redis-cli`, or a new process with redis-py |

gimmal has three replicas in memory. Redis has two replicas, and a write waits for both.

`rows` says what a row is, and `families` lists them. `stores` starts servers, `timing` measures, and `groups` judges.
"""
