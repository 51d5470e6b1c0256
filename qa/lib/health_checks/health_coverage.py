"""The health codes that health_inventory.py credits a check with. `qa.run_check` compares them with those that it has seen."""

from health_checks.health_inventory import CAUSES, LONG_FORM

# Modules with scenarios, and the check that runs them.
_CHECK_OF = {"qa/lib/rest_api/cloud.py": "qa/checks/api"}


def expected(check: str, is_long_form: bool) -> set[str]:
    """The codes that a whole run of the check with this path must see."""
    return {cause.code for cause in CAUSES if _CHECK_OF.get(cause.path, cause.path) == check and (is_long_form or LONG_FORM not in cause.cause)}
