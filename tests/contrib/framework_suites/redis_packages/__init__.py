"""Uses of unchanged packages for Redis, for `tests/contrib/gateway/test_gateway_packages.py`.

`python -m redis_packages USE URL` runs one use. Each needs a process of its own, because the packages keep global
state. A use checks its own result. It also passes with the URL of `redis-server`, which helps to tell a mistake in the
use from a fault of the gateway.
"""
