# kubernetes-cluster.yaml: three relays that share a NATS JetStream stream. NATS itself is not included.
#
# The image `aep-relay` is in a release's aep-relay-VERSION-ARCHITECTURE.oci.tar, or `aep-relay generate container`
# builds it. Push it to your registry and set `image`, or import it on each node and add `imagePullPolicy: Never`.
#
# Create the tokens first:
#   kubectl create secret generic aep-relay \
#     --from-literal=token="$(openssl rand -hex 32)" --from-literal=admin-token="$(openssl rand -hex 32)" \
#     --from-literal=metrics-token="$(openssl rand -hex 32)"
#
# Prometheus can scrape each pod's port `admin` with metrics-token. Restart the pods after you add or change that
# token. The relay notices changes to the other two, unless you mount the secret with subPath.
apiVersion: v1
kind: Service
metadata:
  name: aep-relay
spec:
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/name: aep-relay
    # Excludes the pod of a single relay, which does not share the cluster's events.
    app.kubernetes.io/component: cluster
  ports:
    - {name: http, port: 8787, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: aep-relay
spec:
  replicas: 3
  # A new pod reads the whole NATS stream before it is ready.
  progressDeadlineSeconds: 3600
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  # This selector omits the component, because Kubernetes refuses to change it in an existing installation.
  selector:
    matchLabels:
      app.kubernetes.io/name: aep-relay
  template:
    metadata:
      labels:
        app.kubernetes.io/name: aep-relay
        app.kubernetes.io/component: cluster
    spec:
      automountServiceAccountToken: false
      # Otherwise Kubernetes defines variables that start with AEP_ for the service.
      enableServiceLinks: false
      # Must exceed the sum of AEP_DRAIN_DELAY, AEP_DRAIN_SPREAD and AEP_DRAIN_TIME.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: aep-relay
          image: aep-relay
          command: [/aep-relay]
          env:
            # The address :: accepts both IPv4 and IPv6.
            - {name: AEP_HOST, value: "::"}
            - {name: AEP_ADMIN, value: "[::]:8788"}
            - {name: AEP_TOKEN_FILE, value: /secrets/token}
            - {name: AEP_ADMIN_TOKEN_FILE, value: /secrets/admin-token}
            # Give Prometheus this token, which reads only /metrics. A pod also starts if the secret lacks it.
            - name: AEP_METRICS_TOKEN
              valueFrom:
                secretKeyRef: {name: aep-relay, key: metrics-token, optional: true}
            - {name: AEP_LOG_FORMAT, value: json}
            # Without a CPU limit, the default is one thread for each CPU of the node.
            - {name: AEP_CORES, value: "2"}
            # Kubernetes sends SIGTERM before the service has stopped sending new connections to the pod.
            - {name: AEP_DRAIN_DELAY, value: "5"}
            # Clients then move to the other relays gradually.
            - {name: AEP_DRAIN_SPREAD, value: "20"}
            - {name: AEP_CLUSTER_URL, value: "nats://nats:4222"}
            - name: AEP_RELAY_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: http, containerPort: 8787}
            - {name: admin, containerPort: 8788}
          resources:
            # A node reserves some CPU, so a request of 2 would not fit a node with two. Under load, match AEP_CORES.
            requests: {cpu: "1", memory: 1Gi}
            # The relay sizes its buffers to 75% of this limit.
            limits: {memory: 1Gi}
          # Unlike /readyz, /livez succeeds while the relay reads the stream.
          startupProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: secrets, mountPath: /secrets, readOnly: true}
      volumes:
        - name: secrets
          secret:
            secretName: aep-relay
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: aep-relay
              app.kubernetes.io/component: cluster
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: aep-relay
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: aep-relay
      app.kubernetes.io/component: cluster
