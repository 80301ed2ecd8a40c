"""Objects of other libraries, as these build them. Replies come from mocks in the process, and all keys are dummies."""

import io
import json
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import cache
from typing import Any

import anthropic
import attrs
import boto3
import django
import httpx
import httpx2
import msgspec
import numpy as np
import openai
import pandas as pd
import pydantic
import sqlalchemy
import stripe
from botocore.config import Config
from botocore.response import StreamingBody
from botocore.stub import Stubber
from botocore.utils import parse_timestamp
from django import forms
from django.conf import settings
from django.db import models
from django.http import QueryDict
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy
from sqlalchemy import orm

URL = "http://127.0.0.1:1"  # never contacted
QUESTION = [{"role": "user", "content": "Tea or coffee?"}]

OBJECTS: dict[str, Callable[[], Any]] = {}
"""Each function builds a new object, which is equal to the previous one."""


def listed(build: Callable[[], Any]) -> Callable[[], Any]:
    OBJECTS[build.__name__] = build
    return build


# -- language models ----------------------------------------------------------------------------------------------


class Drink(pydantic.BaseModel):
    name: str
    sugar: int | None = None


def replying(library: Any, reply: Any) -> Any:
    """Return a client whose requests all get a reply. A list is a stream of events."""
    headers = {"x-request-id": "request-1", "request-id": "request-1"}
    if isinstance(reply, list):
        events = "".join(f"event: {one['type']}\ndata: {json.dumps(one)}\n\n" for one in reply)
        options = {"text": events, "headers": headers | {"content-type": "text/event-stream"}}
    else:
        options = {"json": reply, "headers": headers}
    http = httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200, **options)), trust_env=False)
    return library(api_key="dummy", base_url=URL, http_client=http, max_retries=0)


def completion(**message: Any) -> dict[str, Any]:
    choice = {"index": 0, "finish_reason": "stop", "logprobs": None, "message": {"role": "assistant", **message}}
    usage = {"prompt_tokens": 9, "completion_tokens": 2, "total_tokens": 11, "prompt_tokens_details": {}}
    return {"id": "c1", "object": "chat.completion", "created": 1, "model": "m", "choices": [choice], "usage": usage}


def chat(reply: dict[str, Any]) -> Any:
    return replying(openai.OpenAI, reply).chat.completions.create(model="m", messages=QUESTION)


@listed
def openai_chat() -> Any:
    return chat(completion(content="Tea.", refusal=None, annotations=[]))


@listed
def openai_tool_call() -> Any:
    call = {"id": "t1", "type": "function", "function": {"name": "brew", "arguments": "{}"}}
    return chat(completion(content=None, tool_calls=[call]))


@listed
def openai_chat_with_a_new_field() -> Any:
    return chat(completion(content="Tea.", reasoning="It is late.") | {"region": {"name": "eu"}})


@listed
def openai_chat_with_a_new_reason() -> Any:
    """The library does not validate replies, so that it works with a later server, or that of another maker."""
    reply = completion(content="Tea.")
    reply["choices"][0]["finish_reason"] = "tired"
    return chat(reply)


@listed
def openai_parsed_chat() -> Any:
    client = replying(openai.OpenAI, completion(content='{"name": "tea"}'))
    return client.chat.completions.parse(model="m", messages=QUESTION, response_format=Drink)


@listed
def openai_embedding() -> Any:
    data = [{"object": "embedding", "index": 0, "embedding": [number / 7 for number in range(1536)]}]
    reply = {"object": "list", "model": "m", "data": data, "usage": {"prompt_tokens": 1, "total_tokens": 1}}
    return replying(openai.OpenAI, reply).embeddings.create(model="m", input="tea", encoding_format="float")


@listed
def openai_response() -> Any:
    text = {"type": "output_text", "text": "Tea.", "annotations": []}
    output = [{"type": "message", "id": "m1", "role": "assistant", "status": "completed", "content": [text]}]
    reply = {"id": "r1", "object": "response", "created_at": 1, "model": "m", "output": output, "error": None}
    reply |= {"parallel_tool_calls": True, "tool_choice": "auto", "tools": []}
    return replying(openai.OpenAI, reply).responses.create(model="m", input="Tea or coffee?")


@listed
def openai_page() -> Any:
    reply = {"object": "list", "data": [{"id": "m", "object": "model", "created": 1, "owned_by": "system"}]}
    return replying(openai.OpenAI, reply).models.list()


def message(*content: dict[str, Any]) -> dict[str, Any]:
    reply = {"id": "m1", "type": "message", "role": "assistant", "model": "m", "content": list(content)}
    return reply | {"stop_reason": "end_turn", "stop_sequence": None, "usage": {"input_tokens": 9, "output_tokens": 2}}


@listed
def anthropic_message() -> Any:
    tool = {"type": "tool_use", "id": "t1", "name": "brew", "input": {"drink": "tea", "milk": None}}
    client = replying(anthropic.Anthropic, message({"type": "text", "text": "Tea."}, tool))
    return client.messages.create(model="m", max_tokens=9, messages=QUESTION)


@listed
def anthropic_streamed_message() -> Any:
    events = [
        {"type": "message_start", "message": message()},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "Tea."}},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 2}},
        {"type": "message_stop"},
    ]
    with replying(anthropic.Anthropic, events).messages.stream(model="m", max_tokens=9, messages=QUESTION) as stream:
        return stream.get_final_message()


# -- other services -----------------------------------------------------------------------------------------------


class Stripe(stripe.HTTPClient):
    name = "mock"

    def request(self, *_: Any, **__: Any) -> tuple[str, int, dict[str, str]]:
        customer = {"id": "cus_1", "object": "customer", "email": None, "address": {"city": "Bern"}, "metadata": {}}
        return json.dumps(customer), 200, {}


@listed
def stripe_customer() -> Any:
    client = stripe.StripeClient("dummy", base_addresses={"api": URL}, http_client=Stripe())
    return client.v1.customers.retrieve("cus_1")


@cache
def aws() -> boto3.Session:
    return boto3.Session(aws_access_key_id="dummy", aws_secret_access_key="dummy", region_name="eu-west-1")


# With the mode "auto" from the environment, boto3 would ask a metadata service for its region.
AWS_OPTIONS: dict[str, Any] = {"endpoint_url": URL, "config": Config(defaults_mode="legacy")}


def stubbed(client: Any, operation: str, reply: dict[str, Any], call: Callable[[], Any]) -> Any:
    with Stubber(client) as stubber:
        stubber.add_response(operation, reply | {"ResponseMetadata": {"HTTPStatusCode": 200, "RetryAttempts": 0}})
        return call()


@listed
def boto3_listing() -> Any:
    s3 = aws().client("s3", **AWS_OPTIONS)
    modified = parse_timestamp("2030-01-31T09:30:00.000Z")
    reply = {"Contents": [{"Key": "tea.txt", "LastModified": modified, "Size": 3}], "IsTruncated": False}
    return stubbed(s3, "list_objects_v2", reply, lambda: s3.list_objects_v2(Bucket="shop"))


@listed
def boto3_download() -> Any:
    s3, reply = aws().client("s3", **AWS_OPTIONS), {"Body": StreamingBody(io.BytesIO(b"tea"), 3), "ContentLength": 3}
    return stubbed(s3, "get_object", reply, lambda: s3.get_object(Bucket="shop", Key="tea.txt"))


def dynamodb_item(**item: Any) -> Any:
    table = aws().resource("dynamodb", **AWS_OPTIONS).Table("shop")
    return stubbed(table.meta.client, "get_item", {"Item": item}, lambda: table.get_item(Key={"id": "tea"}))["Item"]


@listed
def boto3_item() -> Any:
    return dynamodb_item(id={"S": "tea"}, price={"N": "3.50"}, note={"NULL": True})


@listed
def boto3_item_with_a_set() -> Any:
    return dynamodb_item(id={"S": "tea"}, tags={"SS": ["green"]})


@listed
def httpx_response() -> Any:
    transport = httpx.MockTransport(lambda _: httpx.Response(200, json={"drink": "tea"}))
    with httpx.Client(transport=transport, trust_env=False) as client:
        return client.get(URL)


@listed
def httpx_headers() -> Any:
    return httpx_response().headers


@listed
def httpx_url() -> Any:
    return httpx_response().url


@listed
def httpx_status() -> Any:
    return httpx.codes.OK


# -- Django -------------------------------------------------------------------------------------------------------


class Size(models.TextChoices):
    SMALL = "s", "small"


@cache
def django_classes() -> tuple[Any, Any]:
    """Return a model and a form. Not at the import, because other tests configure Django while they are collected."""
    if not settings.configured:
        settings.configure()
    django.setup()

    class Tea(models.Model):
        name = models.CharField(max_length=20)

        class Meta:
            app_label = "libraries"

    class Order(forms.Form):
        price = forms.DecimalField()
        day = forms.DateField()

    return Tea, Order


@listed
def django_row() -> Any:
    return django_classes()[0].from_db("default", ["id", "name"], [1, "green"])


@listed
def django_cleaned_data() -> Any:
    form = django_classes()[1]({"price": "3.50", "day": "2030-01-31"})
    assert form.is_valid()
    return form.cleaned_data


@listed
def django_errors() -> Any:
    return django_classes()[1]({"price": "free"}).errors


@listed
def django_query() -> Any:
    django_classes()
    return QueryDict("topping=ham&topping=olives")


@listed
def django_choice() -> Any:
    return Size.SMALL


@listed
def django_safe_text() -> Any:
    return mark_safe("<b>tea</b>")


@listed
def django_lazy_text() -> Any:
    django_classes()
    return gettext_lazy("tea")


# -- SQLAlchemy ---------------------------------------------------------------------------------------------------


class Base(orm.DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    since: orm.Mapped[date]


class Shop(orm.MappedAsDataclass, Base):
    __tablename__ = "shops"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    sales: orm.Mapped[list["Sale"]] = orm.relationship(default_factory=list)


class Sale(orm.MappedAsDataclass, Base):
    __tablename__ = "sales"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    shop_id: orm.Mapped[int] = orm.mapped_column(sqlalchemy.ForeignKey("shops.id"))
    note: orm.Mapped[str | None] = orm.mapped_column(default=None)


def queried(query: Callable[[orm.Session], Any]) -> Any:
    engine = sqlalchemy.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add_all([Customer(id=1, since=date(2030, 1, 31)), Shop(1, [Sale(1, 1)])])
        session.commit()
        found = query(session)
    engine.dispose()
    return found


@listed
def sqlalchemy_object() -> Any:
    return queried(lambda session: session.get(Customer, 1))


@listed
def sqlalchemy_dataclass() -> Any:
    return queried(lambda session: session.get(Sale, 1))


@listed
def sqlalchemy_row() -> Any:
    return queried(lambda session: session.execute(sqlalchemy.select(Customer.id, Customer.since)).one())


@listed
def sqlalchemy_mapping() -> Any:
    return sqlalchemy_row()._mapping


# -- classes and tables -------------------------------------------------------------------------------------------


@attrs.define
class Cup:
    drink: str
    price: Decimal


class Pot(msgspec.Struct):
    drink: str
    filled_at: datetime


@listed
def attrs_object() -> Any:
    return Cup("tea", Decimal("3.50"))


@listed
def msgspec_struct() -> Any:
    return msgspec.json.decode(b'{"drink": "tea", "filled_at": "2030-01-31T09:30:00Z"}', type=Pot)


@listed
def numpy_array() -> Any:
    return np.arange(6).reshape(2, 3)


@listed
def numpy_numbers() -> Any:
    array = numpy_array()
    return {"sum": array.sum(), "mean": array.mean(), "any": array.any()}


@listed
def numpy_day() -> Any:
    return np.datetime64("2030-01-31")


@listed
def pandas_frame() -> Any:
    return pd.DataFrame({"drink": ["tea", "coffee"], "at": pd.date_range(datetime(2030, 1, 31, tzinfo=UTC), periods=2)})


@listed
def pandas_series() -> Any:
    return pandas_frame()["drink"].value_counts()


@listed
def pandas_timestamp() -> Any:
    return pandas_frame()["at"].max()


@listed
def pandas_records() -> Any:
    return pandas_frame().to_dict("records")
