# Set `replicas` to SHARDS, or to twice as many, so that each shard has a standby.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: epochfence-publisher
spec:
  serviceName: epochfence-publisher
  replicas: 1
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: publisher}
  template:
    metadata:
      labels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: publisher}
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
        - name: publisher
          image: epochfence
          args:
            - publish
            - --decisions
            - --shard
            - 0$(POD_INDEX)/$(SHARDS)  # the 0 keeps one shard working before Kubernetes 1.28, which lacks the label
            - --state
            - /var/lib/epochfence/publisher.db
            - --metrics-address
            - 0.0.0.0:9464
          env:
            - name: SHARDS
              value: "1"
            - name: POD_INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: EPOCHFENCE_CONFIG
              value: /etc/epochfence/epochfence.toml
            - name: EPOCHFENCE_KAFKA
              valueFrom:
                secretKeyRef: {name: epochfence-publisher, key: kafka.json}
          ports:
            - {name: metrics, containerPort: 9464}
          # /live also succeeds while a large state loads, so this limits only the time until the port opens.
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
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /etc/epochfence, readOnly: true}
            - {name: kafka-ca, mountPath: /etc/kafka-ca, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: state, mountPath: /var/lib/epochfence}
      volumes:
        - name: settings
          configMap: {name: epochfence}
        - name: kafka-ca
          secret: {secretName: epochfence-kafka-ca, optional: true}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# A ServiceMonitor takes the name of the Service as the job, which the alert rules rely on.
apiVersion: v1
kind: Service
metadata:
  name: epochfence-publisher
  labels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: publisher}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: publisher}
  ports:
    - {name: metrics, port: 9464, targetPort: metrics}
