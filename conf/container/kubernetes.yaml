# Two sipherd nodes that replicate their registrations; see docs/containers.md, also for the Secret. They use the host
# network, so that each has a SIP address of its own. Restrict the ports 5555, 5556 and 9090 to the cluster.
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
    protected_mode = true  # only local clients are served until [auth] is enabled
    [listen]
    udp = ["env:NODE_IP:5060"]
    [cluster]
    bind = "tcp://env:NODE_IP:5555"
    peers = { 1 = "tcp://sipherd-0.sipherd:5555", 2 = "tcp://sipherd-1.sipherd:5555" }
    key_file = "/etc/sipherd-keys/cluster.key"
    shared_key = true
    seed = true
    [metrics]
    listen = "env:NODE_IP:9090"
---
apiVersion: v1
kind: Service
metadata:
  name: sipherd
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # a starting pod must reach its peer
  selector: { app: sipherd }
  ports: [{ name: sip, port: 5060, protocol: UDP }]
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
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet  # otherwise the names of services do not resolve
      nodeSelector: { sipherd: "yes" }
      shareProcessNamespace: true  # `sipherd reload` signals the server
      securityContext: { runAsNonRoot: true, fsGroup: 5060, fsGroupChangePolicy: OnRootMismatch }
      # Draining after SIGTERM takes a few seconds; the final database writes may take ten.
      terminationGracePeriodSeconds: 20
      containers:
        - name: sipherd
          image: &image registry.example.com/sipherd:1.2.0
          env:
            - { name: NODE_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          ports: [{ containerPort: 5060, protocol: UDP }]
          startupProbe:
            httpGet: { path: /live, port: 9090 }
            periodSeconds: 1
            failureThreshold: 60
          readinessProbe:
            httpGet: { path: /ready, port: 9090 }  # also fails if the node lacks a [listen] address
            periodSeconds: 2
            failureThreshold: 1
          # sipherd restarts hung processes itself, so this probe is lenient.
          livenessProbe:
            httpGet: { path: /live, port: 9090 }
            periodSeconds: 10
            failureThreshold: 3
          volumeMounts: &mounts
            - { name: configuration, mountPath: /etc/sipherd }
            - { name: keys, mountPath: /etc/sipherd-keys }
            - { name: state, mountPath: /var/lib/sipherd }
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
