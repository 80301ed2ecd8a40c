"""A site for `test_django_servers.py`. It uses the cache while it is imported, before the server forks."""

import os
from typing import Any

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path


def count(request: Any) -> Any:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return JsonResponse({"hits": cache.incr("hits"), "visits": request.session["visits"], "pid": os.getpid()})


urlpatterns = [path("", count)]
settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    CACHES={"default": {"BACKEND": "gimmal.contrib.django.GimmalCache", "LOCATION": os.environ["GIMMAL_URL"]}},
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
    SESSION_ENGINE="gimmal.contrib.django.sessions",
)
application = get_wsgi_application()
cache.set_many({"hits": 0, "importer": os.getpid()}, timeout=None)
