apiVersion: apps/v1
kind: Deployment
metadata: {name: booking, labels: {app: booking}}
spec:
  replicas: 3
  selector: {matchLabels: {app: booking}}
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}} # stop an old member only after a new one has joined
  template:
    metadata:
      labels: {app: booking}
      # The Prometheus Operator ignores these annotations. It needs a PodMonitor for /health/metrics on the port `http`.
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8000", prometheus.io/path: /health/metrics}
    spec:
      serviceAccountName: dbgrains
      enableServiceLinks: false # generated variables such as BOOKING_PORT could be mistaken for settings
      # Must exceed BOOKING_LAME_DUCK_S + 10 s for open requests + ClusterConfig.shutdown_timeout_s (15 s).
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints: # a node failure should affect only one member
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: booking}}
      volumes: # a restarted container takes over without waiting for the old lease
      - {name: process-locks, emptyDir: {medium: Memory, sizeLimit: 2Mi}}
      containers:
      - name: booking
        image: booking
        ports:
        - {name: http, containerPort: 8000}
        - {name: members, containerPort: 8090}
        envFrom: # REDIS_PASSWORD; the Secret takes precedence
        - configMapRef: {name: booking-defaults}
        - secretRef: {name: booking-redis-password, optional: true}
        env:
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: BOOKING_MEMBER_PORT, value: "8090"}
        - {name: DBGRAINS_REDIS, value: "redis://:$(REDIS_PASSWORD)@booking-redis:6379"}
        - {name: BOOKING_LAME_DUCK_S, value: "5"} # longer than the load balancer needs to stop routing here
        - {name: DBGRAINS_PROGRAM, value: "booking:new_cluster"} # for `dbgrains doctor` and the other commands
        - {name: DBGRAINS_PROCESS_LOCK_FOLDER, value: /run/dbgrains}
        volumeMounts: [{name: process-locks, mountPath: /run/dbgrains}]
        startupProbe: {httpGet: {path: /health/startupz, port: http}, periodSeconds: 1, failureThreshold: 60}
        readinessProbe: {httpGet: {path: /health/readyz, port: http}, periodSeconds: 1, failureThreshold: 2}
        livenessProbe: {httpGet: {path: /health/livez, port: http}, periodSeconds: 5, timeoutSeconds: 3}
        resources:
          requests: {cpu: 500m, memory: 512Mi} # as the limit: a node that is short of memory first stops pods above their request
          limits: {memory: 512Mi} # no CPU limit: a throttled member looks dead
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
---
# Without the Secret, Redis has no password. Kubernetes would leave an undefined $(REDIS_PASSWORD) unexpanded.
apiVersion: v1
kind: ConfigMap
metadata: {name: booking-defaults, labels: {app: booking}}
data: {REDIS_PASSWORD: ""}
---
apiVersion: v1
kind: Service
metadata: {name: booking, labels: {app: booking}}
spec:
  selector: {app: booking}
  ports: [{name: http, port: 80, targetPort: http}]
---
# Tells a service mesh to pass the member port through as TCP. An HTTP/2 proxy would reset the long-lived streams.
apiVersion: v1
kind: Service
metadata: {name: booking-members, labels: {app: booking}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # members connect to each other before they are ready, and while they drain
  selector: {app: booking}
  ports: [{name: tcp-members, port: 8090, targetPort: members, appProtocol: tcp}]
---
# When nodes are drained, stop one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: booking}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: booking}}
---
# The HTTP port is open to all pods; the member port only to members.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: booking}
spec:
  podSelector: {matchLabels: {app: booking}}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: http}]
  - from: [{podSelector: {matchLabels: {app: booking}}}]
    ports: [{port: members}]
