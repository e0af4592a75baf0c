"""Create the orders, the outbox and its publication."""

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects.postgresql import JSONB

revision = "0001"
down_revision = None

# `outbox-tailer init --dry-run` prints these statements. With the publication in every database, a
# migration that PostgreSQL would reject in production already fails in development.
PUBLICATION = """
LOCK TABLE "public"."outbox_event" IN SHARE ROW EXCLUSIVE MODE;
CREATE PUBLICATION "outbox_tailer" FOR TABLE "public"."outbox_event" WITH (publish = 'insert, update', publish_via_partition_root = true);
"""


def upgrade() -> None:
    op.create_table(
        "shop_order",
        sa.Column("id", sa.BigInteger, primary_key=True),
        sa.Column("total", sa.BigInteger, nullable=False),
        sa.Column("revision", sa.BigInteger, nullable=False),
    )
    op.create_table(
        "outbox_event",
        sa.Column("id", sa.BigInteger, primary_key=True),
        sa.Column("order_id", sa.BigInteger, nullable=False),
        sa.Column("revision", sa.BigInteger, nullable=False),
        sa.Column("event_type", sa.String, nullable=False),
        sa.Column("payload", JSONB, nullable=False),
        sa.Column("created_at", sa.DateTime(timezone=True), server_default=sa.func.now(), nullable=False),
    )
    op.create_index("outbox_event_order", "outbox_event", ["order_id", "revision"])
    op.execute(PUBLICATION)
