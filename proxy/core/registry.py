"""The features that are installed in one worker, and the hooks that each has subscribed to."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from proxy.core.hooks import DialogObserver, Feature, TopologyHidingHooks

FeatureT = TypeVar("FeatureT")


class FeatureRegistry:
    """The optional features that are installed in a worker, and the hooks that they subscribe to.

    Each attribute `hooks_for_NAME` lists the features that implement the hook method `NAME`.

    The core reads only the hook attributes. The policy API and other features look a feature up
    by its class each time they need it, because a change in the database replaces some of them.
    """

    dialog_observer: DialogObserver | None
    topology_hiding_filter: TopologyHidingHooks | None
    hooks_for_on_unsigned_route_header: tuple[Feature, ...]
    hooks_for_on_in_dialog_request: tuple[Feature, ...]
    hooks_for_on_request: tuple[Feature, ...]
    hooks_for_save_registration: tuple[Feature, ...]
    hooks_for_delay_register_response: tuple[Feature, ...]
    hooks_for_serves_realm: tuple[Feature, ...]
    hooks_for_has_credentials_with_fresh_nonce: tuple[Feature, ...]
    hooks_for_is_in_trust_domain: tuple[Feature, ...]
    hooks_for_find_trunk: tuple[Feature, ...]
    hooks_for_select_contacts: tuple[Feature, ...]
    hooks_for_method_triggers_push_notification: tuple[Feature, ...]
    hooks_for_target_from_route_token: tuple[Feature, ...]
    hooks_for_on_relay_without_explicit_target: tuple[Feature, ...]
    hooks_for_check_destination: tuple[Feature, ...]
    hooks_for_before_relay: tuple[Feature, ...]
    hooks_for_create_fork: tuple[Feature, ...]
    hooks_for_on_invite_still_ringing: tuple[Feature, ...]
    hooks_for_on_ringing_ended: tuple[Feature, ...]
    hooks_for_on_policy_suspended_after_failure: tuple[Feature, ...]
    hooks_for_on_policy_resumed_after_failure: tuple[Feature, ...]
    hooks_for_on_all_branches_failed: tuple[Feature, ...]
    hooks_for_on_fork_succeeded: tuple[Feature, ...]
    hooks_for_delay_branch: tuple[Feature, ...]
    hooks_for_on_branch_unreachable: tuple[Feature, ...]
    hooks_for_delay_stateless_forwarding: tuple[Feature, ...]

    def __init__(self) -> None:
        self._feature_by_class: dict[Any, Any] = {}
        self._rebuild_hook_lists()

    def get(self, feature_class: type[FeatureT]) -> FeatureT | None:
        """Return the installed feature of a class; None if the feature is off."""
        feature: FeatureT | None = self._feature_by_class.get(feature_class)
        return feature

    def __contains__(self, kind: type) -> bool:
        return kind in self._feature_by_class

    def __getitem__(self, feature_class: type[FeatureT]) -> FeatureT:
        """Return the installed feature of a class; raise KeyError if the feature is off."""
        feature: FeatureT = self._feature_by_class[feature_class]
        return feature

    def __setitem__(self, feature_class: type[FeatureT], feature: FeatureT | None) -> None:
        """Install or replace the feature of a class; None turns it off."""
        if feature is None:
            self._feature_by_class.pop(feature_class, None)
        else:
            self._feature_by_class[feature_class] = feature
        self._rebuild_hook_lists()

    def _rebuild_hook_lists(self) -> None:
        self.dialog_observer = self.topology_hiding_filter = None
        for name in HOOK_NAMES:
            setattr(self, f"hooks_for_{name}", ())
        for feature in self._feature_by_class.values():
            if hasattr(feature, "attach_hooks"):
                feature.attach_hooks(self)


HOOK_NAMES = (
    "on_unsigned_route_header",
    "on_in_dialog_request",
    "on_request",
    "save_registration",
    "delay_register_response",
    "serves_realm",
    "has_credentials_with_fresh_nonce",
    "is_in_trust_domain",
    "find_trunk",
    "select_contacts",
    "method_triggers_push_notification",
    "target_from_route_token",
    "on_relay_without_explicit_target",
    "check_destination",
    "before_relay",
    "create_fork",
    "on_invite_still_ringing",
    "on_ringing_ended",
    "on_policy_suspended_after_failure",
    "on_policy_resumed_after_failure",
    "on_all_branches_failed",
    "on_fork_succeeded",
    "delay_branch",
    "on_branch_unreachable",
    "delay_stateless_forwarding",
)
