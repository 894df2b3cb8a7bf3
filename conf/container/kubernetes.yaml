# Runs one sipherd on each node labelled sipherd=yes. It uses the host network, because phones must reach it
# at the address where they registered. [metrics] listen = "0.0.0.0:9090" serves the probes; restrict access
# to that port to the cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: sipherd
data:
  sipherd.toml: |
    [node]
    domains = ["example.com"]
    runtime_dir = "/var/lib/sipherd"
    protected_mode = true  # only local clients are served until [auth] is enabled
    [listen]
    udp = ["NODE_IP:5060"]  # replaced on each node; write "[NODE_IP]:5060" for IPv6
    [metrics]
    listen = "0.0.0.0:9090"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sipherd
spec:
  selector:
    matchLabels: { app: sipherd }
  updateStrategy:
    rollingUpdate: { maxUnavailable: 1 }
  template:
    metadata:
      labels: { app: sipherd }
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet  # otherwise the names of services do not resolve
      nodeSelector: { sipherd: "yes" }
      # Draining after SIGTERM takes a few seconds; the final database writes may take ten.
      terminationGracePeriodSeconds: 20
      initContainers:
        - name: own-the-folder
          image: sipherd
          command: [chown, "5060:5060", /var/lib/sipherd]
          securityContext: { runAsUser: 0 }
          volumeMounts:
            - { name: state, mountPath: /var/lib/sipherd }
        - name: set-the-address
          image: sipherd
          command: [sh, -ec, 'cp -L /template/* /etc/sipherd/; sed -i "s/NODE_IP/$NODE_IP/g" /etc/sipherd/sipherd.toml']
          env:
            - { name: NODE_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
          volumeMounts:
            - { name: template, mountPath: /template }
            - { name: configuration, mountPath: /etc/sipherd }
      containers:
        - name: sipherd
          image: sipherd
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
          volumeMounts:
            - { name: configuration, mountPath: /etc/sipherd }
            - { name: state, mountPath: /var/lib/sipherd }
      volumes:
        - name: template
          configMap: { name: sipherd }
        - name: configuration
          emptyDir: {}
        # Registrations survive a new pod on the same node.
        - name: state
          hostPath: { path: /var/lib/sipherd, type: DirectoryOrCreate }
