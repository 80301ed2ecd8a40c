"""The one table of the project."""

from django.db import models


class Order(models.Model):
    """A job packs an order, and then a task bills it."""

    is_packed = models.BooleanField(default=False)
    is_billed = models.BooleanField(default=False)
