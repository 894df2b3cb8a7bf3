"""Calls the users' settings by the labels that they have in the form."""

from __future__ import annotations

import re
from functools import cached_property

from workers.control.operations.kept_resources import KeptResources
from workers.provisioning.problems import ApiProblem


class SettingLabels:
    """The labels for one page. They come from the policy, which is loaded only if the page needs one."""

    def __init__(self, resources: KeptResources) -> None:
        self._resources = resources

    @cached_property
    def _titles(self) -> dict[str, str]:
        try:
            return {name: field.get("title", "") for name, field in self._resources.setting_fields.items()}
        except ApiProblem:  # the overview is needed most while something is broken
            return {}

    def name_field(self, field: str) -> str:
        """Return the label of a field in the change log, such as `settings.forward_always`."""
        name = field.removeprefix("settings.")
        return (name != field and self._titles.get(name)) or name.replace("_", " ").capitalize()

    def name_settings(self, text: str) -> str:
        """Return a message with labels in place of the settings' names between backticks."""
        return re.sub(r"`(\w+)`", lambda match: f"“{x}”" if (x := self._titles.get(match[1])) else match[0], text)
