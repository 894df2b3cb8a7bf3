"""Features attach to the core through the registry."""

from proxy.core.hooks import Feature, get_topology_hiding_hooks
from proxy.core.registry import HOOK_NAMES, FeatureRegistry
from proxy.features.topology_hiding.filter import TopologyHiding
from tests.support.calls.bench import CALLER, request, world


class Trusting(Feature):
    def is_in_trust_domain(self, address):
        return True


class Maintenance(Feature):
    """The example in proxy/features/README.md."""

    def on_request(self, request, policy):
        return self.reject if request.method == "INVITE" else policy

    async def reject(self, request):
        request.reply(503)


def test_registry_lists_every_hook_of_the_base_class():
    declared = {name for name in vars(Feature) if not name.startswith("_")} - {"attach_hooks"}
    assert declared == set(HOOK_NAMES)


def test_feature_subscribes_only_to_the_hooks_that_it_overrides():
    features = FeatureRegistry()
    trusting = features[Trusting] = Trusting()
    subscribers = {name: getattr(features, f"hooks_for_{name}") for name in HOOK_NAMES}
    assert {name: subscribed for name, subscribed in subscribers.items() if subscribed} == {
        "is_in_trust_domain": (trusting,)
    }


def test_replaced_feature_keeps_its_position_among_the_subscribers():
    class Second(Trusting):
        pass

    features = FeatureRegistry()
    features[Trusting] = Trusting()
    second = features[Second] = Second()
    reloaded = features[Trusting] = Trusting()
    assert features.hooks_for_is_in_trust_domain == (reloaded, second)


def test_removed_feature_leaves_its_hooks():
    features = FeatureRegistry()
    features[Trusting] = Trusting()
    features[Trusting] = None
    assert (features.hooks_for_is_in_trust_domain, features.get(Trusting), Trusting in features) == ((), None, False)


def test_feature_can_replace_the_policy_for_a_request(tmp_path):
    node = world(tmp_path)
    node.worker.features[Maintenance] = Maintenance()
    sent = node.deliver(request().data, CALLER)
    assert [datagram.line for datagram in sent] == ["503 Service Unavailable"]


def test_messages_pass_unchanged_without_a_topology_filter(tmp_path):
    worker = world(tmp_path).worker
    worker.features[TopologyHiding] = None
    message = request()
    assert get_topology_hiding_hooks(worker).undo_hiding_in_request(message) is None
    assert get_topology_hiding_hooks(worker).rewrite_response(message, b"datagram", None) == b"datagram"
