from django.db import models, transaction
from django.db.models.functions import Now


class Order(models.Model):
    total = models.BigIntegerField(default=0)
    revision = models.BigIntegerField(default=0)


class OutboxEvent(models.Model):
    # This is no foreign key, because an event must outlive its order.
    order_id = models.BigIntegerField()
    revision = models.BigIntegerField()
    event_type = models.TextField()
    payload = models.JSONField()
    created_at = models.DateTimeField(db_default=Now())

    class Meta:
        db_table = "outbox_event"
        indexes = (models.Index(fields=["order_id", "revision"], name="outbox_event_order"),)


@transaction.atomic
def add_to_order(order_id: int, amount: int) -> OutboxEvent:
    """Changes an order and writes its event, so that both are committed or neither is."""
    # The lock makes the transactions of one order commit in the order of their revisions.
    order = Order.objects.select_for_update().get(id=order_id)
    order.total += amount
    order.revision += 1
    order.save()
    return OutboxEvent.objects.create(
        order_id=order.pk, revision=order.revision, event_type="OrderChanged", payload={"total": order.total}
    )
