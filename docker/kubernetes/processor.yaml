# One worker a pod. The pod's stable name is its slot, so a restart ends its predecessor's transaction at once.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: epochfence-processor
spec:
  serviceName: epochfence
  replicas: 2
  minReadySeconds: 10
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: processor}
  template:
    metadata:
      labels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: processor}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464"}
    spec:
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: processor}
      automountServiceAccountToken: false
      enableServiceLinks: false  # the variables of a Service could look like settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: processor
          image: epochfence
          args: [run, --metrics-address, "0.0.0.0:9464"]
          env:
            - name: EPOCHFENCE_CONFIG
              value: /etc/epochfence/epochfence.toml
            - name: EPOCHFENCE_KAFKA
              valueFrom:
                secretKeyRef: {name: epochfence-processor, key: kafka.json}
            - name: EPOCHFENCE_SLOT
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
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
          # /ready waits for the standbys, and so does a rolling restart.
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            # With standbys, each of two pods holds all calls. See "Capacity planning" in docs/guides/deploy.md.
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2Gi}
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
  name: epochfence
  labels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: processor}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: processor}
  ports:
    - {name: metrics, port: 9464, targetPort: metrics}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: epochfence-processor
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: processor}
