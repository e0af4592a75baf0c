"""Apply the migration with `python -m django migrate --settings settings`."""

import os

INSTALLED_APPS = ["shop"]

# The variables PGHOST, PGPORT, PGUSER and PGPASSWORD supply the rest.
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}
