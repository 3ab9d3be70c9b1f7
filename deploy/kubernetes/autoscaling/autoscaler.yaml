# A member is one event loop and uses at most one core, so the CPU target is absolute, not a share of the pod's request.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: booking, labels: {app: booking}}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: booking}
  minReplicas: 3
  maxReplicas: 12
  metrics: # the metric that needs the most replicas wins; requires metrics-server
  - type: Resource
    resource: {name: cpu, target: {type: AverageValue, averageValue: 600m}}
  # Idle grains use memory but no CPU. The next two metrics require a Prometheus adapter. Without one, the autoscaler
  # reports them as missing, and scales up by CPU but never down.
  - type: Pods
    pods:
      metric: {name: dbgrains_activations}
      # With 3 KB of state, a grain takes 38 KB. Two pods of 512Mi can then host the grains of three, and stay below
      # 80% of their limit. Raise this for smaller grains. Memory itself is a poor target, because it rarely falls.
      target: {type: AverageValue, averageValue: 5k}
  - type: Pods
    pods:
      metric: {name: dbgrains_event_loop_lag_seconds}
      target: {type: AverageValue, averageValue: 100m} # 0.1 s
  behavior:
    scaleUp:
      stabilizationWindowSeconds: 30
      policies: [{type: Percent, value: 100, periodSeconds: 60}] # rebalancing takes a minute or two
    scaleDown: # one member at a time, and not for a brief dip
      stabilizationWindowSeconds: 600
      policies: [{type: Pods, value: 1, periodSeconds: 120}]
