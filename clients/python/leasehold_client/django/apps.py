# mypy: disable-error-code="import-untyped"
"""Runs Django's commands that change rows in maintenance mode.

The app wraps methods of Django's own classes. If it defined commands with the same names, it would hide those of other apps, or
be hidden by them. Their commands extend Django's, and so get maintenance mode too.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from django.apps import AppConfig

from ._maintenance import maintenance_in_each_transaction


class LeaseholdConfig(AppConfig):  # type: ignore[misc]
    name = "leasehold_client.django"
    label = "leasehold_client"
    verbose_name = "Leasehold"

    def ready(self) -> None:
        _wrap_commands()


# Tests that change the installed apps call `ready` again.
@cache
def _wrap_commands() -> None:
    from django.core.management.commands import flush, loaddata, migrate
    from django.db.backends.base.creation import BaseDatabaseCreation

    for module in (flush, loaddata, migrate):
        _wrap(module.Command, "handle", lambda _, options: options["database"])
    # This loads the rows of a test with `serialized_rollback`.
    _wrap(BaseDatabaseCreation, "deserialize_db_from_string", lambda creation, _: creation.connection.alias)


def _wrap(owner: type, name: str, alias: Callable[[Any, dict[str, Any]], str]) -> None:
    method = getattr(owner, name)

    @wraps(method)
    def in_maintenance(self: object, *arguments: object, **options: object) -> object:
        with maintenance_in_each_transaction(alias(self, options)):
            return method(self, *arguments, **options)

    setattr(owner, name, in_maintenance)
