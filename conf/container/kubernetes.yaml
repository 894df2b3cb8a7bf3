# An active/standby pair with a virtual IP, users, CDRs and a media relay on each machine; see docs/containers.md.
# Replace the domain, the image names, and the address 192.0.2.100 and its interface wherever they occur.
# It needs Kubernetes 1.29 or later, and a namespace with the Pod Security level `privileged`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: sipherd
data:
  sipherd.toml: |
    [node]
    id = "ordinal"
    domains = ["example.com"]
    secret = "file:/etc/sipherd-keys/node.secret"
    runtime_dir = "/var/lib/sipherd"
    [listen]
    udp = ["192.0.2.100:5060"]
    tcp = ["192.0.2.100:5060"]
    [routing]
    script = "routing.py"
    [storage]
    urls = ["sqlite:////var/lib/sipherd/sipherd.db"]
    [auth]
    enabled = true
    [dialog]
    cdr_file = "/var/lib/sipherd/cdr.jsonl"
    [media]
    rtpengine = ["127.0.0.1:2223"]
    [cluster]
    bind = "tcp://env:NODE_IP:5555"
    peers = { 1 = "tcp://sipherd-0.sipherd:5555", 2 = "tcp://sipherd-1.sipherd:5555" }
    key_file = "/etc/sipherd-keys/cluster.key"
    shared_key = true
    tags = { vip = { address = "192.0.2.100" } }
    provisioned = true
    [metrics]
    listen = "env:NODE_IP:9090"
  routing.py: |
    """Authenticated users call each other. docs/provider.md adds carriers and voicemail."""

    import sipherd


    @sipherd.on_request("REGISTER")
    async def register(request):
        if await request.authorize():
            request.save()


    @sipherd.on_request("INVITE")
    async def call(request):
        if not request.is_for_us:
            request.reply(403)
        elif await request.authorize():
            request.create_dialog("Pp")
            request.anchor_media()
            request.relay(request.lookup())
---
# Gives the pods their names in DNS, and lets Prometheus find them. Phones use the virtual IP instead.
apiVersion: v1
kind: Service
metadata:
  name: sipherd
  labels: { app: sipherd }
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # a pod is not ready until its peer has found it
  selector: { app: sipherd }
  ports: [{ name: metrics, port: 9090 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sipherd
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: sipherd }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sipherd
spec:
  serviceName: sipherd
  replicas: 2
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: { app: sipherd }
  template:
    metadata:
      labels: { app: sipherd }
      annotations: { kubectl.kubernetes.io/default-container: sipherd }
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet  # otherwise the names of services do not resolve
      nodeSelector: { sipherd: "yes" }
      automountServiceAccountToken: false
      shareProcessNamespace: true  # `sipherd reload` signals the server
      securityContext: { runAsUser: 5060, runAsGroup: 5060, fsGroup: 5060, fsGroupChangePolicy: OnRootMismatch }
      # Draining after SIGTERM takes a few seconds; the final database writes may take ten.
      terminationGracePeriodSeconds: 40
      initContainers:
        - name: database
          image: &image registry.example.com/sipherd:1.4.0
          args: [db, create]
          env: &env
            - { name: NODE_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: VIRTUAL_IP, value: 192.0.2.100/24 }
            - { name: INTERFACE, value: eth0 }
            - { name: STATE_DIRECTORY, value: /var/lib/sipherd }  # for rotate-rtp-ports
          securityContext: &unprivileged
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts: &mounts
            - { name: configuration, mountPath: /etc/sipherd }
            - { name: keys, mountPath: /etc/sipherd-keys }
            - { name: state, mountPath: /var/lib/sipherd }
        # `restartPolicy` makes the next three sidecars, which start before the server and stop after it.
        - name: rtpengine
          image: &sidecar_image registry.example.com/sipherd-ha:1.4.0
          restartPolicy: Always
          command: [/opt/sipherd/share/sipherd/rotate-rtp-ports, rtpengine]
          args:
            - --config-file=none
            - --foreground
            - --log-stderr
            - --log-level=5
            - --table=-1  # no kernel module
            - --interface=$(NODE_IP)
            - --listen-ng=127.0.0.1:2223
          env: *env
          # The relay keeps the audio going until the peer has moved the calls to its own.
          lifecycle:
            preStop: { exec: { command: [sleep, "15"] } }
          resources:
            requests: { cpu: 250m, memory: 128Mi }
          securityContext: *unprivileged
          volumeMounts: *mounts
        # After a failover, it resets the connections of phones behind NAT. Only root gets added capabilities.
        - name: reset-helper
          image: *image
          restartPolicy: Always
          args: [reset-helper]
          env: *env
          resources:
            requests: { cpu: 10m, memory: 64Mi }
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL], add: [NET_RAW] }
          volumeMounts: *mounts
        # The container ends if either of its programs does, because keepalived must not act on an old health status.
        - name: keepalived
          image: *sidecar_image
          restartPolicy: Always
          command:
            - bash
            - -ec
            - |
              shipped=/opt/sipherd/share/sipherd
              sed "s|10.0.0.10/24|$VIRTUAL_IP|; s|eth0|$INTERFACE|" $shipped/keepalived.conf >/run/keepalived.conf
              keepalived --vrrp --dont-fork --log-console --no-syslog --use-file=/run/keepalived.conf &
              trap "kill $! && wait $!" EXIT  # it then removes the address
              $shipped/tell-keepalived &
              wait -n
          env: *env
          resources:
            requests: { cpu: 250m, memory: 64Mi }
          securityContext:
            runAsUser: 0
            capabilities: { add: [NET_ADMIN, NET_RAW, SYS_NICE] }
          volumeMounts: *mounts
      containers:
        - name: sipherd
          image: *image
          env: *env
          # The ports also keep the two pods on different machines.
          ports:
            - { name: sip-udp, containerPort: 5060, protocol: UDP }
            - { name: sip-tcp, containerPort: 5060 }
            - { name: metrics, containerPort: 9090 }
          # No CPU limit, because a throttled server looks like a failed one.
          resources:
            requests: { cpu: 500m, memory: 1Gi }
          securityContext: *unprivileged
          startupProbe:
            httpGet: { path: /live, port: metrics }
            periodSeconds: 1
            failureThreshold: 120
          readinessProbe:
            httpGet: { path: /ready, port: metrics }  # the standby is ready too
            periodSeconds: 2
          # sipherd restarts hung processes itself, so this probe is lenient.
          livenessProbe:
            httpGet: { path: /live, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          volumeMounts: *mounts
        # The kubelet replaces the link ..data when the ConfigMap changes.
        - name: reloader
          image: *image
          command:
            - sh
            - -c
            - |
              seen=$(readlink /etc/sipherd/..data)
              while sleep 2; do
                current=$(readlink /etc/sipherd/..data)
                [ "$current" = "$seen" ] || sipherd reload
                seen=$current
              done
          env: *env
          resources:
            requests: { cpu: 10m, memory: 64Mi }
          securityContext: *unprivileged
          volumeMounts: *mounts
      volumes:
        - name: configuration
          configMap: { name: sipherd }
        - name: keys
          secret: { secretName: sipherd, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata: { name: state }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 2Gi }
