# A single Redis with a persistent volume. To use an existing Redis, omit this file and change DBGRAINS_REDIS.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: booking-redis, labels: {app: booking-redis}}
spec:
  serviceName: booking-redis
  # `kubectl apply` must not restart Redis while members stop and save. To apply a change, delete the pod.
  updateStrategy: {type: OnDelete}
  selector: {matchLabels: {app: booking-redis}}
  template:
    metadata: {labels: {app: booking-redis}}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: redis
        image: redis:8
        # noeviction: dropping a lease or state is data loss. maxmemory: a full Redis rejects writes instead of being
        # killed. Rewriting the append-only file can double the memory usage.
        command: [redis-server, --dir, /data, --save, "", --appendonly, "yes", --maxmemory, 600mb,
                  --maxmemory-policy, noeviction, --bind, "0.0.0.0", --protected-mode, "no",
                  --requirepass, "$(REDIS_PASSWORD)"]
        envFrom: # REDIS_PASSWORD; the Secret takes precedence
        - configMapRef: {name: booking-defaults}
        - secretRef: {name: booking-redis-password, optional: true}
        env: [{name: REDISCLI_AUTH, value: "$(REDIS_PASSWORD)"}]
        ports: [{name: redis, containerPort: 6379}]
        # Check the output: redis-cli also exits with 0 while Redis is still loading its data.
        readinessProbe: {exec: {command: [sh, -c, "redis-cli ping | grep -q PONG"]}, periodSeconds: 2, timeoutSeconds: 3}
        resources:
          requests: {cpu: 250m, memory: 256Mi}
          limits: {memory: 1536Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 5Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: booking-redis, labels: {app: booking-redis}}
spec:
  clusterIP: None
  selector: {app: booking-redis}
  ports: [{name: redis, port: 6379}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: booking-redis}
spec:
  podSelector: {matchLabels: {app: booking-redis}}
  policyTypes: [Ingress]
  ingress:
  - from: [{podSelector: {matchLabels: {app: booking}}}]
    ports: [{port: redis}]
