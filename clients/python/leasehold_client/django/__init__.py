"""A Django app for projects whose PostgreSQL tables are protected by the fence.

    INSTALLED_APPS += ["leasehold_client.django"]

`migrate`, `flush` and `loaddata` then run in maintenance mode, in which protected tables accept changes without a fence.
So do the set-up and the cleanup of test databases. Use `maintenance` for your own data fixes and test data.
"""

from ._maintenance import maintenance

__all__ = ["maintenance"]
