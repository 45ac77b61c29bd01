# Three keepers. They need the secret `rolecast`: see docs/operating/kubernetes.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: rolecast
data:
  node.toml: |
    # The headless service below.
    seeds = ["rolecast:7400"]
    secret-file = "/etc/rolecast/secret/mesh.secret"

    state-dir = "/var/lib/rolecast"
    store = "/var/lib/rolecast/store"
    store-max = "10G"

    # IPv6 and IPv4.
    http = "[::]:7480"
    http-token-file = "/etc/rolecast/secret/admin.token"
    http-tokens = "/etc/rolecast/secret/tokens.toml"

    # Commands that `kubectl exec` starts join the mesh through this socket.
    attach = "/run/rolecast/host.sock"
---
# The seed: a name that resolves to the addresses of all three pods. It also gives each pod a name of its own.
apiVersion: v1
kind: Service
metadata:
  name: rolecast
spec:
  clusterIP: None
  # The pods must find each other before they are ready, and a worker must reach its pod while that drains.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: rolecast
  ports:
    - name: mesh
      port: 7400
      protocol: UDP
    - name: http
      port: 7480
---
# The live page and single requests, on the pods that are ready.
# Give the Python and TypeScript clients the three pods instead: http://rolecast-1.rolecast.NAMESPACE:7480 and so on.
apiVersion: v1
kind: Service
metadata:
  name: rolecast-http
spec:
  # Only the pod that issued an id knows it, so a client stays with one pod for as long as that pod is ready.
  sessionAffinity: ClientIP
  selector:
    app.kubernetes.io/name: rolecast
  ports:
    - name: http
      port: 7480
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rolecast
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: rolecast
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rolecast
spec:
  # This is the number of seats, which `--elector` repeats. Do not scale it.
  replicas: 3
  # The pod rolecast-N has seat N.
  ordinals:
    start: 1
  serviceName: rolecast
  # An elector without a majority is not ready, and must not keep the others from starting.
  podManagementPolicy: Parallel
  # rollout.sh replaces the pods. It checks all three keepers before it stops one.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app.kubernetes.io/name: rolecast
  template:
    metadata:
      labels:
        app.kubernetes.io/name: rolecast
    spec:
      # One machine must not hold a majority. Remove this to try the manifests on fewer than three.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: rolecast
      # A node waits for the running jobs that would be lost with it. Make this longer than the longest of those.
      terminationGracePeriodSeconds: 900
      automountServiceAccountToken: false
      # Service links would add variables named ROLECAST_*, which could clash with the command's own settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Lets that user write to the volume, and read the secret.
        fsGroup: 10001
        # Otherwise every start makes the node's private key readable for the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: rolecast
          image: rolecast:0.2.0
          args:
            - node
            - --config=/etc/rolecast/config/node.toml
            - --elector=$(SEAT)/3
            - --host=$(MACHINE)
          env:
            - name: SEAT
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          ports:
            - name: mesh
              containerPort: 7400
              protocol: UDP
            - name: http
              containerPort: 7480
          # These paths need no token. The first probe allows ten minutes for opening a large store.
          startupProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 1
            failureThreshold: 600
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            timeoutSeconds: 5
            failureThreshold: 6
          # Not `?restart=true`, with which all pods would leave the service when one stops.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
          # These are a guess; adjust them to your load. A CPU limit would delay heartbeats.
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
            # The node finds this limit in its cgroup, and refuses work before it reaches it.
            limits:
              memory: 512Mi
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/rolecast
            - name: config
              mountPath: /etc/rolecast/config
              readOnly: true
            - name: secret
              mountPath: /etc/rolecast/secret
              readOnly: true
            - name: run
              mountPath: /run/rolecast
      volumes:
        - name: config
          configMap:
            name: rolecast
        - name: secret
          secret:
            secretName: rolecast
            # 0440: the files belong to root, and the node reads them through `fsGroup`.
            defaultMode: 288
        - name: run
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            # More than `store-max`.
            storage: 15Gi
