"""The features that are installed in one worker, and the hooks that each has subscribed to."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from proxy.core.hooks import DialogObserver, Feature, TopologyFilter

T = TypeVar("T")


class Features:
    """The optional features that are installed in a worker, and the hooks that they subscribe to.
    Each attribute that is named after a hook lists the features that implement it.

    The core reads only the hook attributes. The policy API and other features look a feature up
    by its class each time they need it, because a reload replaces some of them.
    """

    dialogs: DialogObserver | None
    topology: TopologyFilter | None
    on_foreign_route: tuple[Feature, ...]
    on_in_dialog_request: tuple[Feature, ...]
    on_request: tuple[Feature, ...]
    save_registration: tuple[Feature, ...]
    delay_register_response: tuple[Feature, ...]
    serves_realm: tuple[Feature, ...]
    is_challenge_response: tuple[Feature, ...]
    is_trusted: tuple[Feature, ...]
    local_name_for: tuple[Feature, ...]
    select_contacts: tuple[Feature, ...]
    triggers_push: tuple[Feature, ...]
    find_target: tuple[Feature, ...]
    on_default_target: tuple[Feature, ...]
    check_destination: tuple[Feature, ...]
    before_relay: tuple[Feature, ...]
    create_fork: tuple[Feature, ...]
    on_long_wait: tuple[Feature, ...]
    on_wait_ended: tuple[Feature, ...]
    on_fork_failed: tuple[Feature, ...]
    on_fork_succeeded: tuple[Feature, ...]
    delay_branch: tuple[Feature, ...]
    on_branch_unreachable: tuple[Feature, ...]
    delay_stateless: tuple[Feature, ...]

    def __init__(self) -> None:
        self._feature_by_class: dict[Any, Any] = {}
        self._rebuild_hook_lists()

    def get(self, feature_class: type[T]) -> T | None:
        """Return the installed feature of a class; None if the feature is off."""
        found: T | None = self._feature_by_class.get(feature_class)
        return found

    def __contains__(self, kind: type) -> bool:
        return kind in self._feature_by_class

    def __getitem__(self, feature_class: type[T]) -> T:
        """Return the installed feature of a class; raise KeyError if the feature is off."""
        found: T = self._feature_by_class[feature_class]
        return found

    def __setitem__(self, feature_class: type[T], feature: T | None) -> None:
        """Install or replace the feature of a class; None turns it off."""
        if feature is None:
            self._feature_by_class.pop(feature_class, None)
        else:
            self._feature_by_class[feature_class] = feature
        self._rebuild_hook_lists()

    def _rebuild_hook_lists(self) -> None:
        self.dialogs = self.topology = None
        for name in HOOK_NAMES:
            setattr(self, name, ())
        for feature in self._feature_by_class.values():
            if hasattr(feature, "attach_hooks"):
                feature.attach_hooks(self)


HOOK_NAMES = (
    "on_foreign_route",
    "on_in_dialog_request",
    "on_request",
    "save_registration",
    "delay_register_response",
    "serves_realm",
    "is_challenge_response",
    "is_trusted",
    "local_name_for",
    "select_contacts",
    "triggers_push",
    "find_target",
    "on_default_target",
    "check_destination",
    "before_relay",
    "create_fork",
    "on_long_wait",
    "on_wait_ended",
    "on_fork_failed",
    "on_fork_succeeded",
    "delay_branch",
    "on_branch_unreachable",
    "delay_stateless",
)
