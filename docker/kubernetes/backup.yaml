# It keeps no state, and two pods at once are safe. The Secret epochfence-backup-store has BACKUP_LOCATION and the
# store's variables, such as AWS_REGION.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: epochfence-backup
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: backup}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false  # the variables of a Service could look like settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: epochfence
          args: [backup, $(BACKUP_LOCATION), --every, 1m, --metrics-address, "0.0.0.0:9464"]
          envFrom:
            - secretRef: {name: epochfence-backup-store}
          env:
            - name: EPOCHFENCE_CONFIG
              value: /etc/epochfence/epochfence.toml
            - name: EPOCHFENCE_KAFKA
              valueFrom:
                secretKeyRef: {name: epochfence-backup, key: kafka.json}
          ports:
            - {name: metrics, containerPort: 9464}
          # /live also succeeds during a long first copy, so this limits only the time until the port opens.
          startupProbe:
            httpGet: {path: /live, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 100
          livenessProbe:
            httpGet: {path: /live, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /etc/epochfence, readOnly: true}
            - {name: kafka-ca, mountPath: /etc/kafka-ca, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: settings
          configMap: {name: epochfence}
        - name: kafka-ca
          secret: {secretName: epochfence-kafka-ca, optional: true}
        - name: tmp
          emptyDir: {}
---
# A ServiceMonitor takes the name of the Service as the job, which the alert rules rely on.
apiVersion: v1
kind: Service
metadata:
  name: epochfence-backup
  labels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: backup}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: backup}
  ports:
    - {name: metrics, port: 9464, targetPort: metrics}
