"""Adapters that let frameworks such as Celery and Django use gimmal as their broker, cache or session store.

Each needs the extra of its name, and reaches nodes through the public clients.
"""
