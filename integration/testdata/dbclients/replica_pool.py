"""Reads a replica through two pools, until the first login has been dropped. Only one follows the guide's advice."""
import os
import sys
import time
from pathlib import Path

import sqlalchemy


def pool(**options):
    engine = sqlalchemy.create_engine("postgresql+psycopg2://", pool_pre_ping=True, **options)

    @sqlalchemy.event.listens_for(engine, "do_connect")
    def use_current_login(dialect, record, args, params):
        url = sqlalchemy.make_url(Path(os.environ["URL_FILE"]).read_text().strip())
        params.update(user=url.username, password=url.password, host=url.host, port=sys.argv[1], dbname=url.database)

    return engine


def read(engine):
    with engine.connect() as connection:
        connection.execute(sqlalchemy.text("SELECT * FROM orders"))


advised, unlimited = pool(pool_recycle=int(sys.argv[2])), pool()
denied = None
while denied is None:
    time.sleep(0.2)
    try:
        read(unlimited)
    except sqlalchemy.exc.ProgrammingError as error:
        denied = error
    read(advised)
print(denied)
