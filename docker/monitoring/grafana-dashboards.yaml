apiVersion: 1
providers:
  - name: epochfence
    type: file
    options: {path: /etc/grafana/dashboards}
