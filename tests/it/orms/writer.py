"""Writes events with an example's function until standard input closes.

It prints the key, the revision and the payload of each committed event, and `failed` for a transaction that
PostgreSQL has rejected. Each event gets its payload through an UPDATE, as an ORM often does it.
"""

import json
import random
import select
import sys
from collections.abc import Callable
from typing import Any

ORDERS = 5

type Application = tuple[Callable[[int], Any], type[Exception]]


def django_application() -> Application:
    import django
    from django.db import DatabaseError, transaction

    django.setup()
    from shop.models import Order, add_to_order

    for order_id in range(ORDERS):
        Order.objects.get_or_create(id=order_id)

    @transaction.atomic
    def write(order_id: int) -> Any:
        event = add_to_order(order_id, 3)
        event.payload = event.payload | {"id": str(event.pk)}
        event.save(update_fields=["payload"])
        return event

    return write, DatabaseError


def sqlalchemy_application() -> Application:
    from shop import Order, add_to_order, engine
    from sqlalchemy import inspect
    from sqlalchemy.exc import DatabaseError
    from sqlalchemy.orm import sessionmaker

    sessions = sessionmaker(engine, expire_on_commit=False)
    with sessions.begin() as session:
        for order_id in range(ORDERS):
            session.merge(Order(id=order_id))

    def write(order_id: int) -> Any:
        with sessions.begin() as session:
            event = add_to_order(session, order_id, 3)
            event.payload = event.payload | {"id": str(inspect(event).identity[0])}
        return event

    return write, DatabaseError


write, rejection = django_application() if sys.argv[1] == "django" else sqlalchemy_application()
while not select.select([sys.stdin], [], [], 0.05)[0]:
    try:
        event = write(random.randrange(ORDERS))
    except rejection as error:
        print(error, file=sys.stderr)
        print("failed", flush=True)
    else:
        print(json.dumps([event.order_id, event.revision, event.payload]), flush=True)
