# Three replicas, of which one runs the program while the others stand by. Needs rbac.yaml.
# A program that hangs keeps the lock, so give it a watchdog that makes it exit.
# If the lock is lost, the container exits 123 and restarts, so alert on its restarts.
# A standby has not started the program, so do not probe the program: a rollout would wait forever for a new pod to be ready,
# and a liveness probe would restart the standbys. All three pods are ready, so a Service would send requests to the standbys too.
apiVersion: apps/v1
kind: Deployment
metadata: { name: billing }
spec:
  replicas: 3
  selector: { matchLabels: { app: billing } }
  template:
    metadata: { labels: { app: billing } }
    spec:
      serviceAccountName: leasehold
      containers:
        - name: billing
          image: YOUR_IMAGE # packaging/Dockerfile shows how to add the command
          # Use a port that the program does not need. On IPv6, write [::] in place of 0.0.0.0.
          command: ["leasehold", "run", "--metrics-listen", "0.0.0.0:19464", "billing", "--", "/billing"]
          # Leasehold answers this, whether it leads or waits. The metrics are served without authentication.
          readinessProbe: { httpGet: { path: /metrics, port: 19464 } }
          env: [{ name: LEASEHOLD_STORE, value: "kubernetes:" }]
          securityContext:
            runAsNonRoot: true
            runAsUser: 65534
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
