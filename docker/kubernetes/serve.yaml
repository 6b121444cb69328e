# `epochfence serve`. Add this file to the resources in kustomization.yaml, and create:
# - the ConfigMap epochfence-tools with your tools.toml, whose first line is: journal = "${JOURNAL_URL}"
# - the Secret epochfence-serve with `token`, `journal-url`, and the `kafka.json` of a user with the role `agent`
# It is a StatefulSet because a replica finds its interrupted calls in the journal by its host name.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: epochfence-serve
spec:
  serviceName: epochfence-serve
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: serve}
  template:
    metadata:
      labels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: serve}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false  # the variables of a Service could look like settings
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: serve
          image: epochfence
          args: [serve, /etc/tools/tools.toml, --listen, "0.0.0.0:8080", --metrics-address, "0.0.0.0:9464"]
          env:
            - name: EPOCHFENCE_CONFIG
              value: /etc/epochfence/epochfence.toml
            - name: EPOCHFENCE_KAFKA
              valueFrom:
                secretKeyRef: {name: epochfence-serve, key: kafka.json}
            - name: EPOCHFENCE_HTTP_TOKEN
              valueFrom:
                secretKeyRef: {name: epochfence-serve, key: token}
            - name: JOURNAL_URL
              valueFrom:
                secretKeyRef: {name: epochfence-serve, key: journal-url}
          ports:
            - {name: http, containerPort: 8080}
            - {name: metrics, containerPort: 9464}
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
            - {name: tools, mountPath: /etc/tools, readOnly: true}
      volumes:
        - name: settings
          configMap: {name: epochfence}
        - name: kafka-ca
          secret: {secretName: epochfence-kafka-ca, optional: true}
        - name: tools
          configMap: {name: epochfence-tools}
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: epochfence-serve
spec:
  selector: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: serve}
  ports:
    - {name: http, port: 8080, targetPort: http}
