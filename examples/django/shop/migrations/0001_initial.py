from django.db import migrations, models
from django.db.models.functions import Now

# `outbox-tailer init --dry-run` prints these statements. With the publication in every database, a
# migration that PostgreSQL would reject in production already fails in development.
PUBLICATION = """
LOCK TABLE "public"."outbox_event" IN SHARE ROW EXCLUSIVE MODE;
CREATE PUBLICATION "outbox_tailer" FOR TABLE "public"."outbox_event" WITH (publish = 'insert, update', publish_via_partition_root = true);
"""


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            name="Order",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("total", models.BigIntegerField(default=0)),
                ("revision", models.BigIntegerField(default=0)),
            ],
        ),
        migrations.CreateModel(
            name="OutboxEvent",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("order_id", models.BigIntegerField()),
                ("revision", models.BigIntegerField()),
                ("event_type", models.TextField()),
                ("payload", models.JSONField()),
                ("created_at", models.DateTimeField(db_default=Now())),
            ],
            options={
                "db_table": "outbox_event",
                "indexes": [models.Index(fields=["order_id", "revision"], name="outbox_event_order")],
            },
        ),
        migrations.RunSQL(PUBLICATION, reverse_sql="DROP PUBLICATION outbox_tailer"),
    )
