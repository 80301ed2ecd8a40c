"""A job of `gimmal.App`, and a task of `django.tasks`. Neither has any code for connections or retries."""

import time

import gimmal
from examples.django_jobs.models import Order

try:
    from django.tasks import task
except ImportError:  # before Django 6
    from django_tasks import task

app = gimmal.App("warehouse")


@app.job
def pack(order_id: int) -> None:
    """Pack an order, which takes a while."""
    order = Order.objects.get(id=order_id)
    time.sleep(0.3)
    order.is_packed = True
    order.save(update_fields=["is_packed"])
    bill.enqueue(order_id)


@task
async def bill(order_id: int) -> None:
    """Bill an order."""
    await Order.objects.filter(id=order_id).aupdate(is_billed=True)
