"""An application whose job fails until a customer has an address."""

import gimmal

app = gimmal.App("shop")


def address_of(customer: dict[str, str]) -> str:
    return customer["email"]


@app.job(max_attempts=2, backoff=0.01)
def send_receipt(customer: str, order: int) -> None:
    address = address_of(app.db.get(f"shop.customer:{customer}"))
    app.db.incr(f"shop.sent:{address}:{order}")
