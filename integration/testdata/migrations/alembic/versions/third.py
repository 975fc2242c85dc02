from alembic import op

revision, down_revision = "third", "second"


# This revision needs --act-as-group: a sequence and its table must have the same owner.
def upgrade():
    op.execute("ALTER TABLE orders ADD number int")
    op.execute("CREATE SEQUENCE order_number OWNED BY orders.number")
    op.execute("ALTER TABLE orders ALTER number SET DEFAULT nextval('order_number')")
