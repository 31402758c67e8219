# Three replicas run one crontab, and each line runs in one of them. Needs rbac.yaml.
# After a change of the crontab: kubectl rollout restart deployment cron
apiVersion: v1
kind: ConfigMap
metadata: { name: cron }
data:
  crontab: |
    CRON_TZ=Etc/UTC

    # leasehold: --max-time 50m --retry-failed nightly-report
    15 1 * * *  /report
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: cron }
spec:
  replicas: 3
  # A pod with a bad crontab exits at once. Without this delay, it could count as available and replace a healthy one.
  minReadySeconds: 30
  selector: { matchLabels: { app: cron } }
  template:
    metadata: { labels: { app: cron } }
    spec:
      serviceAccountName: leasehold
      # Longer than the longest job. A pod without a running job stops at once.
      terminationGracePeriodSeconds: 3600
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: cron } }
      volumes: [{ name: crontab, configMap: { name: cron } }]
      containers:
        - name: cron
          image: YOUR_IMAGE # with /bin/sh; packaging/Dockerfile shows how to add the command
          command: ["leasehold", "cron", "/etc/cron/crontab"]
          env: [{ name: LEASEHOLD_STORE, value: "kubernetes:" }]
          volumeMounts: [{ name: crontab, mountPath: /etc/cron, readOnly: true }]
          securityContext:
            runAsNonRoot: true
            runAsUser: 65534
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
