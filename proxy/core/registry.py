"""The features that are installed in one worker, and the hooks that each has subscribed to."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from proxy.core.hooks import DialogObserver, Feature, TopologyFilter

FeatureT = TypeVar("FeatureT")


class Features:
    """The optional features that are installed in a worker, and the hooks that they subscribe to.

    Each attribute `hooks_for_NAME` lists the features that implement the hook method `NAME`.

    The core reads only the hook attributes. The policy API and other features look a feature up
    by its class each time they need it, because a reload replaces some of them.
    """

    dialog_observer: DialogObserver | None
    topology_filter: TopologyFilter | None
    on_unsigned_route_hooks: tuple[Feature, ...]
    on_in_dialog_request_hooks: tuple[Feature, ...]
    on_request_hooks: tuple[Feature, ...]
    save_registration_hooks: tuple[Feature, ...]
    delay_register_response_hooks: tuple[Feature, ...]
    serves_realm_hooks: tuple[Feature, ...]
    responds_to_recent_challenge_hooks: tuple[Feature, ...]
    is_in_trust_domain_hooks: tuple[Feature, ...]
    local_host_name_for_peer_hooks: tuple[Feature, ...]
    select_contacts_hooks: tuple[Feature, ...]
    triggers_push_hooks: tuple[Feature, ...]
    target_from_route_token_hooks: tuple[Feature, ...]
    on_relay_without_targets_hooks: tuple[Feature, ...]
    check_destination_hooks: tuple[Feature, ...]
    before_relay_hooks: tuple[Feature, ...]
    create_fork_hooks: tuple[Feature, ...]
    on_invite_still_ringing_hooks: tuple[Feature, ...]
    on_ringing_ended_hooks: tuple[Feature, ...]
    on_fork_failed_hooks: tuple[Feature, ...]
    on_fork_succeeded_hooks: tuple[Feature, ...]
    delay_branch_hooks: tuple[Feature, ...]
    on_branch_unreachable_hooks: tuple[Feature, ...]
    delay_stateless_forwarding_hooks: tuple[Feature, ...]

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
        self.dialog_observer = self.topology_filter = None
        for name in HOOK_NAMES:
            setattr(self, f"{name}_hooks", ())
        for feature in self._feature_by_class.values():
            if hasattr(feature, "attach_hooks"):
                feature.attach_hooks(self)


HOOK_NAMES = (
    "on_unsigned_route",
    "on_in_dialog_request",
    "on_request",
    "save_registration",
    "delay_register_response",
    "serves_realm",
    "responds_to_recent_challenge",
    "is_in_trust_domain",
    "local_host_name_for_peer",
    "select_contacts",
    "triggers_push",
    "target_from_route_token",
    "on_relay_without_targets",
    "check_destination",
    "before_relay",
    "create_fork",
    "on_invite_still_ringing",
    "on_ringing_ended",
    "on_fork_failed",
    "on_fork_succeeded",
    "delay_branch",
    "on_branch_unreachable",
    "delay_stateless_forwarding",
)
