from alembic import context
from shop import Base, engine


def include_name(name: str | None, kind: str, _parents: object) -> bool:
    """Keeps autogenerate from dropping the tables of outbox-tailer."""
    return not (kind == "schema" and name == "outbox_tailer")


with engine.connect() as connection:
    context.configure(connection, target_metadata=Base.metadata, include_schemas=True, include_name=include_name)
    with context.begin_transaction():
        context.run_migrations()
