# Creates the missing topics. For more than 4 partitions, add --partitions before the first run: the count is final.
apiVersion: batch/v1
kind: Job
metadata:
  name: epochfence-topics
spec:
  # A Job is immutable, so it must be gone before an apply with another image or other settings.
  ttlSecondsAfterFinished: 300
  template:
    metadata:
      labels: {app.kubernetes.io/name: epochfence, app.kubernetes.io/component: topics}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false  # the variables of a Service could look like settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: topics
          image: epochfence
          args: [topics, apply]
          env:
            - name: EPOCHFENCE_CONFIG
              value: /etc/epochfence/epochfence.toml
            - name: EPOCHFENCE_KAFKA
              valueFrom:
                secretKeyRef: {name: epochfence-admin, key: kafka.json}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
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
