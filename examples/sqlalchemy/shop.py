from datetime import datetime

from sqlalchemy import BigInteger, DateTime, Index, create_engine, func
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

# The variables PGHOST, PGPORT, PGDATABASE, PGUSER and PGPASSWORD name the database.
engine = create_engine("postgresql+psycopg://")


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "shop_order"

    id: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    total: Mapped[int] = mapped_column(BigInteger, default=0)
    revision: Mapped[int] = mapped_column(BigInteger, default=0)


class OutboxEvent(Base):
    __tablename__ = "outbox_event"
    __table_args__ = (Index("outbox_event_order", "order_id", "revision"),)

    id: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    # This is no foreign key, because an event must outlive its order.
    order_id: Mapped[int] = mapped_column(BigInteger)
    revision: Mapped[int] = mapped_column(BigInteger)
    event_type: Mapped[str]
    payload: Mapped[dict[str, object]] = mapped_column(JSONB)
    created_at: Mapped[datetime] = mapped_column(DateTime(timezone=True), server_default=func.now())


def add_to_order(session: Session, order_id: int, amount: int) -> OutboxEvent:
    """Changes an order and writes its event. The session commits both or neither."""
    # The lock makes the transactions of one order commit in the order of their revisions.
    order = session.get_one(Order, order_id, with_for_update=True, populate_existing=True)
    order.total += amount
    order.revision += 1
    event = OutboxEvent(
        order_id=order.id, revision=order.revision, event_type="OrderChanged", payload={"total": order.total}
    )
    session.add(event)
    session.flush()
    return event
